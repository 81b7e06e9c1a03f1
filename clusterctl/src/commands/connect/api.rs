//! The API calls that connect a cluster. They go to the admin API, to the join API if the caller
//! has an invite, or to the Kubernetes objects of a Cilium cluster.

use std::rc::Rc;

use anyhow::{Context as _, anyhow};
use landbridge_api::admin::{
    AddPeerRequest, AddPeerResponse, ConfirmPeerRequest, ConfirmPeerResponse,
    DescribeClusterRequest, DescribeClusterResponse, GetStatusRequest, GetStatusResponse,
    RemovePeerRequest, RemovePeerResponse, RequestCertificateRequest, RequestCertificateResponse,
    SetEncryptionRequest, SetForwardingRequest, SetTransitRequest, SignCertificateRequest,
    SignCertificateResponse,
};
use landbridge_api::invites::join_client::JoinClient;
use landbridge_output::escaped_lines;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::cilium::Cilium;
use crate::client::admin::Cluster;

#[derive(Clone)]
pub(super) enum Api {
    Admin(Box<Cluster>),
    Invited(Box<Invited>),
    Cilium(Rc<Cilium>),
}

/// A client for the cluster that created an invite. The invited cluster's apiserver relays the
/// calls.
#[derive(Clone)]
pub(super) struct Invited {
    join: JoinClient<Channel>,
    token: MetadataValue<Ascii>,
    /// The name of the cluster that uses the invite to join.
    cluster: MetadataValue<Ascii>,
}

impl Invited {
    /// Creates a client for the cluster that issued the invite `token`. Calls are relayed by
    /// `invited_cluster`, which is called `name`.
    pub(super) fn new(invited_cluster: &Cluster, name: &str, token: &str) -> anyhow::Result<Self> {
        let token = token
            .trim()
            .parse()
            .context("this is not a valid invite; use what `clusterctl invite` has printed")?;
        let cluster = name
            .parse()
            .context("a cluster name may contain only letters, digits and '-'")?;
        Ok(Self {
            join: JoinClient::new(invited_cluster.channel.clone()),
            token,
            cluster,
        })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("landbridge-invite", self.token.clone());
        request
            .metadata_mut()
            .insert("landbridge-cluster", self.cluster.clone());
        request
    }
}

/// Generates the methods of [`Api`], each of which dispatches a call to the admin API, the join API
/// or a Cilium cluster. An entry has the form
/// `admin method | join method: request => response = implementation for Cilium`.
macro_rules! calls {
    ($($name:ident | $invited:ident: $request:ty => $response:ty = $for_cilium:expr,)*) => {
        impl Api {
            $(pub(super) async fn $name(&self, request: $request) -> Result<$response, Status> {
                let response = match self {
                    Self::Admin(cluster) => cluster.api.clone().$name(request).await,
                    Self::Invited(api) => api.join.clone().$invited(api.request(request)).await,
                    Self::Cilium(cilium) => {
                        let response: anyhow::Result<$response> = ($for_cilium)(&**cilium, request).await;
                        return response.map_err(|error| Status::failed_precondition(format!("{error:#}")));
                    }
                };
                response.map(Response::into_inner)
            })*
        }
    };
}

calls! {
    describe_cluster | describe: DescribeClusterRequest => DescribeClusterResponse = async |cilium: &Cilium, _| cilium.describe(),
    get_status | get_status: GetStatusRequest => GetStatusResponse = async |cilium: &Cilium, _| Ok(cilium.status()),
    request_certificate | request_certificate: RequestCertificateRequest => RequestCertificateResponse =
        async |cilium: &Cilium, request: RequestCertificateRequest| {
            Ok(RequestCertificateResponse { certificate_request: cilium.request_certificate(&request.peer).await? })
        },
    sign_certificate | sign_certificate: SignCertificateRequest => SignCertificateResponse =
        async |cilium: &Cilium, request: SignCertificateRequest| {
            Ok(SignCertificateResponse { certificate: cilium.sign_certificate(&request.peer, &request.certificate_request)? })
        },
    add_peer | add_peer: AddPeerRequest => AddPeerResponse =
        async |cilium: &Cilium, request| cilium.add_peer(&request).await.map(|()| AddPeerResponse::default()),
    confirm_peer | confirm_peer: ConfirmPeerRequest => ConfirmPeerResponse = async |_, _| Ok(ConfirmPeerResponse {}),
    remove_peer | remove_peer: RemovePeerRequest => RemovePeerResponse =
        async |cilium: &Cilium, request: RemovePeerRequest| Ok(RemovePeerResponse { removed: cilium.remove_peer(&request.peer).await? }),
}

impl Api {
    pub(super) fn cilium(&self) -> Option<&Cilium> {
        if let Self::Cilium(cilium) = self {
            Some(cilium)
        } else {
            None
        }
    }

    /// Returns the cluster's admin API client, or `None` if the cluster runs Cilium or is only
    /// accessible with an invite token.
    pub(super) const fn cluster(&self) -> Option<&Cluster> {
        if let Self::Admin(cluster) = self {
            Some(cluster)
        } else {
            None
        }
    }

    pub(super) const fn is_invite(&self) -> bool {
        matches!(self, Self::Invited(_))
    }

    /// Returns the cluster for a call that only the admin API supports.
    fn administered(&self) -> Result<Cluster, Status> {
        let cluster = self.cluster().cloned();
        cluster.ok_or_else(|| Status::permission_denied("an invite cannot change a connection"))
    }

    pub(super) async fn set_encryption(&self, request: SetEncryptionRequest) -> Result<(), Status> {
        let response = self.administered()?.api.set_encryption(request).await;
        response.map(drop)
    }

    pub(super) async fn set_forwarding(&self, request: SetForwardingRequest) -> Result<(), Status> {
        let response = self.administered()?.api.set_forwarding(request).await;
        response.map(drop)
    }

    /// Allows or forbids transit for a pair. Returns whether that is a change.
    pub(super) async fn set_transit(&self, request: SetTransitRequest) -> Result<bool, Status> {
        let response = self.administered()?.api.set_transit(request).await;
        response.map(|response| response.into_inner().changed)
    }

    /// Converts a gRPC status to an error that names the cluster.
    pub(super) fn error(&self, status: &Status) -> anyhow::Error {
        match self {
            Self::Admin(cluster) => cluster.error(status),
            Self::Cilium(cilium) => {
                anyhow!(
                    "cluster {}: {}",
                    escaped_lines(cilium.name()),
                    escaped_lines(status.message())
                )
            }
            Self::Invited(_) if status.code() == Code::Unimplemented => {
                anyhow!("one of the apiservers does not support invites yet; upgrade both")
            }
            Self::Invited(_) => anyhow!("{}", escaped_lines(status.message())),
        }
    }
}
