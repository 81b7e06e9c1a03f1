//! Dispatches gRPC requests to the services by path.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use hyper::body::Body as HttpBody;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service as _, StdError};
use tonic::service::Routes;

use super::proto::DESCRIPTORS;
use super::proto::etcdserverpb as pb;
use super::proto::v3electionpb::election_server::ElectionServer;
use super::proto::v3lockpb::lock_server::LockServer;
use super::service::Service;
use super::status::message_too_large;
use super::unary;
use crate::access::Credentials;
use pb::auth_server::AuthServer;
use pb::cluster_server::ClusterServer;
use pb::kv_server::{Kv as _, KvServer};
use pb::lease_server::LeaseServer;
use pb::maintenance_server::MaintenanceServer;
use pb::watch_server::WatchServer;

/// How many bytes a gRPC message may exceed the maximum request size by, as in etcd.
const OVERHEAD_BYTES: usize = 512 << 10;

/// Routes incoming gRPC requests to the etcd API services.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    service: Service,
    kv: KvServer<Service>,
    watch: WatchServer<Service>,
    lease: LeaseServer<Service>,
    maintenance: MaintenanceServer<Service>,
    cluster: ClusterServer<Service>,
    auth: AuthServer<Service>,
    lock: LockServer<Service>,
    election: ElectionServer<Service>,
    /// The standard gRPC health and reflection services.
    others: Routes,
}

impl Api {
    /// Creates a gRPC server for each etcd service, all backed by `service`.
    pub(crate) fn new(service: &Service) -> Self {
        let max_message = service.max_message();
        // Only requests are limited in size. A response may be as large as the requested data.
        macro_rules! limited {
            ($server:ident) => {
                $server::new(service.clone())
                    .max_decoding_message_size(max_message)
                    .max_encoding_message_size(usize::MAX)
            };
        }

        Self {
            service: service.clone(),
            kv: limited!(KvServer),
            watch: limited!(WatchServer),
            lease: limited!(LeaseServer),
            maintenance: limited!(MaintenanceServer),
            cluster: limited!(ClusterServer),
            auth: limited!(AuthServer),
            lock: limited!(LockServer),
            election: limited!(ElectionServer),
            others: health_and_reflection_routes(),
        }
    }

    /// Checks that this member can serve a gRPC request, attaches the client's credentials, and
    /// dispatches the request by its `/<service>/<method>` path.
    pub(crate) fn call<B>(&self, mut request: Request<B>) -> BoxFuture<Response<Body>, Infallible>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let path = request.uri().path();
        let headers = request.headers();
        let admission = self
            .service
            .check_learner(path, headers)
            .and_then(|()| self.service.check_headers(headers));
        if let Err(refusal) = admission {
            return Box::pin(ready(Ok(refusal.into_http())));
        }

        let mut credentials = Credentials::of(request.extensions());
        credentials.add_headers(request.headers());
        request.extensions_mut().insert(credentials);

        // Decode and encode the most frequent KV calls directly, to avoid tonic's per-call overhead.
        macro_rules! unary {
            ($method:ident) => {{
                let service = self.service.clone();
                Box::pin(async move {
                    let response = async {
                        let request = unary::receive(request, service.max_message()).await?;
                        service.$method(request).await
                    };
                    Ok(unary::respond(response.await))
                })
            }};
        }

        let path = request
            .uri()
            .path()
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'));
        let (service, method) = path.unzip();
        if is_unary_kv(service.unwrap_or_default(), method.unwrap_or_default()) {
            match method {
                Some("Range") => return unary!(range),
                Some("Put") => return unary!(put),
                Some("Txn") => return unary!(txn),
                Some("DeleteRange") => return unary!(delete_range),
                _ => {}
            }
        }

        match service {
            Some("etcdserverpb.KV") => self.kv.clone().call(request),
            Some("etcdserverpb.Watch") => self.watch.clone().call(request),
            Some("etcdserverpb.Lease") => self.lease.clone().call(request),
            Some("etcdserverpb.Maintenance") => self.maintenance.clone().call(request),
            Some("etcdserverpb.Cluster") => self.cluster.clone().call(request),
            Some("etcdserverpb.Auth") => self.auth.clone().call(request),
            Some("v3lockpb.Lock") => self.lock.clone().call(request),
            Some("v3electionpb.Election") => self.election.clone().call(request),
            _ => {
                let response = self.others.clone().call(request.map(Body::new));
                Box::pin(async move { Ok(response.await.unwrap_or_else(|never| match never {})) })
            }
        }
    }
}

/// Returns the routes of the standard gRPC health and reflection services.
fn health_and_reflection_routes() -> Routes {
    let (_, health) = tonic_health::server::health_reporter();
    let mut routes = Routes::new(health);

    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Run without gRPC reflection if the compiled-in protobuf descriptors are invalid.
    if let (Ok(v1), Ok(v1alpha)) = (reflection().build_v1(), reflection().build_v1alpha()) {
        routes = routes.add_service(v1).add_service(v1alpha);
    }
    routes.prepare()
}

/// Returns whether a gRPC method is one of the frequent KV calls that the server handles without
/// tonic. Their responses are not streamed, but built in full as soon as the memory limit for
/// buffered responses leaves room.
pub(crate) fn is_unary_kv(service: &str, method: &str) -> bool {
    service == "etcdserverpb.KV" && matches!(method, "Range" | "Put" | "Txn" | "DeleteRange")
}

impl Service {
    /// The largest message that gRPC accepts, in bytes.
    pub(crate) fn max_message(&self) -> usize {
        self.settings()
            .max_request_bytes
            .saturating_add(OVERHEAD_BYTES)
    }
}

/// Rewrites the tonic errors whose status codes differ from etcd's.
pub(crate) fn as_etcd(response: Response<Body>) -> Response<Body> {
    message_too_large(response)
}
