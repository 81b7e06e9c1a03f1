//! The calls that connect a cluster: with the rights of an administrator, or with an invite.

use anyhow::{Context as _, anyhow};
use landbridge_api::admin::{
    AddPeerRequest, AddPeerResponse, ConfirmPeerRequest, ConfirmPeerResponse, DescribeClusterRequest,
    DescribeClusterResponse, GetStatusRequest, GetStatusResponse, RemovePeerRequest, RemovePeerResponse,
    RequestCertificateRequest, RequestCertificateResponse, SetEncryptionRequest, SignCertificateRequest,
    SignCertificateResponse,
};
use landbridge_api::invites::join_client::JoinClient;
use landbridge_output::escaped_lines;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::client::admin::Cluster;

#[derive(Clone)]
pub(super) enum Api {
    Admin(Box<Cluster>),
    Invited(Box<Invited>),
}

/// Calls the cluster that has created an invite, through the apiserver of the invited one.
#[derive(Clone)]
pub(super) struct Invited {
    join: JoinClient<Channel>,
    token: MetadataValue<Ascii>,
    /// Name of the invited cluster.
    cluster: MetadataValue<Ascii>,
}

impl Invited {
    /// `through`: the apiserver of the invited cluster. `name`: the name that it calls itself.
    pub(super) fn new(through: &Cluster, name: &str, token: &str) -> anyhow::Result<Self> {
        let token =
            token.trim().parse().context("this is no invite; use what `clusterctl invite` has printed")?;
        let cluster = name.parse().context("the name of a cluster has letters, digits and '-'")?;
        Ok(Self { join: JoinClient::new(through.channel.clone()), token, cluster })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("landbridge-invite", self.token.clone());
        request.metadata_mut().insert("landbridge-cluster", self.cluster.clone());
        request
    }
}

/// Defines a method for each call, with its name for administrators and for invited clusters.
macro_rules! calls {
    ($($name:ident | $invited:ident: $request:ty => $response:ty,)*) => {
        impl Api {
            $(pub(super) async fn $name(&self, request: $request) -> Result<$response, Status> {
                let response = match self {
                    Self::Admin(cluster) => cluster.api.clone().$name(request).await,
                    Self::Invited(api) => api.join.clone().$invited(api.request(request)).await,
                };
                response.map(Response::into_inner)
            })*
        }
    };
}

calls! {
    describe_cluster | describe: DescribeClusterRequest => DescribeClusterResponse,
    get_status | get_status: GetStatusRequest => GetStatusResponse,
    request_certificate | request_certificate: RequestCertificateRequest => RequestCertificateResponse,
    sign_certificate | sign_certificate: SignCertificateRequest => SignCertificateResponse,
    add_peer | add_peer: AddPeerRequest => AddPeerResponse,
    confirm_peer | confirm_peer: ConfirmPeerRequest => ConfirmPeerResponse,
    remove_peer | remove_peer: RemovePeerRequest => RemovePeerResponse,
}

impl Api {
    /// `None` with an invite.
    pub(super) const fn cluster(&self) -> Option<&Cluster> {
        if let Self::Admin(cluster) = self { Some(cluster) } else { None }
    }

    /// Only administrators can do that.
    pub(super) async fn set_encryption(&self, request: SetEncryptionRequest) -> Result<(), Status> {
        let Some(cluster) = self.cluster() else {
            return Err(Status::permission_denied("an invite cannot change a connection"));
        };
        cluster.api.clone().set_encryption(request).await.map(drop)
    }

    /// Turns an error of the API into one that names the cluster.
    pub(super) fn error(&self, status: &Status) -> anyhow::Error {
        match self {
            Self::Admin(cluster) => cluster.error(status),
            Self::Invited(_) if status.code() == Code::Unimplemented => {
                anyhow!("one of the apiservers does not know invites yet; upgrade both")
            }
            Self::Invited(_) => anyhow!("{}", escaped_lines(status.message())),
        }
    }
}
