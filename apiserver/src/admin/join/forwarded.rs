//! Forwards the calls of `clusterctl join` to the cluster that issued the invite.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_api::admin::{
    AddPeerRequest, AddPeerResponse, ConfirmPeerRequest, ConfirmPeerResponse,
    DescribeClusterRequest, DescribeClusterResponse, GetStatusRequest, GetStatusResponse,
    RemovePeerRequest, RemovePeerResponse, RequestCertificateRequest, RequestCertificateResponse,
    SignCertificateRequest, SignCertificateResponse,
};
use landbridge_api::invites::join_client::JoinClient;
use landbridge_api::invites::join_server::Join;
use landbridge_objects::addresses::{url_host, url_port};
use landbridge_pki::invite::Token;
use landbridge_pki::store_name;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::{TOKEN, header};
use crate::mutual_tls;

/// Forwards `Join` calls to the inviting cluster. Caches the most recent connection, so that the
/// calls of one `clusterctl join` share it.
#[derive(Default)]
pub(in super::super) struct ForwardedJoin(Mutex<Option<(Token, Channel)>>);

impl ForwardedJoin {
    /// Returns a client for the cluster that issued the invite token in `metadata`, and the parsed
    /// token. The client only trusts the CA certificate in the token.
    fn client(&self, metadata: &MetadataMap) -> Result<(JoinClient<Channel>, Token), Status> {
        let token = Token::parse(header(metadata, TOKEN)).ok_or_else(|| {
            Status::invalid_argument(
                "this is not a valid invite; use the text that `clusterctl invite` has printed",
            )
        })?;

        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let channel = match cache.as_ref() {
            Some((cached_token, channel)) if *cached_token == token => channel.clone(),
            _ => open(&token),
        };
        *cache = Some((token.clone(), channel.clone()));
        Ok((JoinClient::new(channel), token))
    }

    /// Forwards a gRPC request to the cluster that issued the invite. All metadata is dropped
    /// except the invite token and the cluster header.
    async fn forward<T, R>(
        &self,
        request: Request<T>,
        call: impl AsyncFnOnce(JoinClient<Channel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> Result<Response<R>, Status> {
        let (client, token) = self.client(request.metadata())?;
        let (metadata, _, message) = request.into_parts();
        let mut forwarded = Request::new(message);
        for name in [TOKEN, super::CLUSTER] {
            if let Some(value) = metadata.get(name) {
                forwarded.metadata_mut().insert(name, value.clone());
            }
        }

        match call(client, forwarded).await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown) => {
                let Token { cluster, urls, .. } = token;
                Err(Status::unavailable(format!(
                    "cluster {cluster} does not respond at {}: check that the invite is still valid, and that firewalls let the \
                     apiserver of this cluster through ({})",
                    urls.join(" or "),
                    status.message()
                )))
            }
            outcome => outcome,
        }
    }
}

fn open(token: &Token) -> Channel {
    let address = |url: &String| Some((url_host(url)?.to_owned(), url_port(url)?));
    let addresses: Vec<_> = token.urls.iter().filter_map(address).collect();
    let ca = token.ca.clone();
    let name = store_name(&token.cluster);

    mutual_tls::channel(move || {
        let addresses = addresses.clone();
        let ca = ca.clone();
        let name = name.clone();
        async move {
            let config = mutual_tls::anonymous_config(&ca).map_err(io::Error::other)?;
            mutual_tls::connect(&addresses, &name, Arc::new(config)).await
        }
    })
}

#[tonic::async_trait]
impl Join for ForwardedJoin {
    async fn describe(
        &self,
        request: Request<DescribeClusterRequest>,
    ) -> Result<Response<DescribeClusterResponse>, Status> {
        let token = Token::parse(header(request.metadata(), TOKEN));
        let described = self
            .forward(request, async |mut join, request| {
                join.describe(request).await
            })
            .await?;

        let DescribeClusterResponse {
            name,
            ca_certificate,
            ..
        } = described.get_ref();
        // The TLS handshake only authenticated the CA in the invite token, so reject a cluster
        // description with a different CA or cluster name.
        if token.is_none_or(|token| token.cluster.as_str() != name || token.ca != *ca_certificate) {
            return Err(Status::permission_denied(
                "the inviting cluster has another name or another CA than its invite; ask for another one",
            ));
        }
        Ok(described)
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.get_status(request).await
        })
        .await
    }

    async fn request_certificate(
        &self,
        request: Request<RequestCertificateRequest>,
    ) -> Result<Response<RequestCertificateResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.request_certificate(request).await
        })
        .await
    }

    async fn sign_certificate(
        &self,
        request: Request<SignCertificateRequest>,
    ) -> Result<Response<SignCertificateResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.sign_certificate(request).await
        })
        .await
    }

    async fn add_peer(
        &self,
        request: Request<AddPeerRequest>,
    ) -> Result<Response<AddPeerResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.add_peer(request).await
        })
        .await
    }

    async fn confirm_peer(
        &self,
        request: Request<ConfirmPeerRequest>,
    ) -> Result<Response<ConfirmPeerResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.confirm_peer(request).await
        })
        .await
    }

    async fn remove_peer(
        &self,
        request: Request<RemovePeerRequest>,
    ) -> Result<Response<RemovePeerResponse>, Status> {
        self.forward(request, async |mut join, request| {
            join.remove_peer(request).await
        })
        .await
    }
}
