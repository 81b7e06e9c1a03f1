//! Requests of the CNI plugin, on their way from the node API to the reconciler's task.

use std::net::IpAddr;

use landbridge_bpf_loader::DatapathError;
use landbridge_kvstore_schema::{IpPrefix, NamespacedName, RateLimits};
use tokio::sync::{mpsc, oneshot};

use super::table::{AllocateError, UnknownEndpoint};
use crate::datapath::endpoints::record::{Activation, Attachment, ChainedInterface};
use crate::datapath::state_dir::StateError;
use crate::host::netlink::NetlinkError;

/// Capacity of the reconciler's request queue. When the queue is full, callers wait.
const QUEUE_LEN: usize = 64;

/// Why a request about an endpoint failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndpointError {
    #[error("the agent is stopping: try again when it has started")]
    Stopping,
    #[error(transparent)]
    Allocate(#[from] AllocateError),
    #[error(transparent)]
    Unknown(#[from] UnknownEndpoint),
    #[error(transparent)]
    Interface(#[from] NetlinkError),
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(
        "the PodCIDR of the node is {0} now, and no pod can start until all pods in the old PodCIDR are gone"
    )]
    OldPodCidr(IpPrefix),
    #[error(
        "endpoint {id} of pod {pod} {defect}: delete the pod, so that its controller recreates it"
    )]
    Broken {
        id: u16,
        pod: NamespacedName,
        defect: &'static str,
    },
}

/// Network settings of a pod's interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Allocation {
    /// Addresses of the pod, one per address family of the node.
    pub(crate) addresses: Vec<IpAddr>,
    /// The pod's default gateways, one for each pod IP and in the same order.
    pub(crate) gateways: Vec<IpAddr>,
    /// Name that the host side of the veth pair must have.
    pub(crate) host_interface: String,
    /// MTU of the interface in bytes.
    pub(crate) mtu: u32,
    /// Security identity of the pod.
    pub(crate) identity: u32,
    pub(crate) rate_limits: RateLimits,
}

/// The interface of a pod that needs an endpoint.
#[derive(Debug)]
pub(crate) struct NewEndpoint {
    pub(crate) attachment: Attachment,
    pub(crate) pod: NamespacedName,
    /// The pod UID, or an empty string if the container runtime does not provide it.
    pub(crate) uid: String,
    pub(crate) chained: Option<ChainedInterface>,
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, EndpointError>>;

/// A request from the CNI plugin to the reconciler, with the channel for its reply.
pub(crate) enum EndpointRequest {
    Allocate(NewEndpoint, Reply<Allocation>),
    Activate {
        attachment: Attachment,
        activation: Activation,
        reply: Reply<()>,
    },
    Check {
        attachment: Attachment,
        reply: Reply<()>,
    },
    Delete {
        attachment: Attachment,
        reply: Reply<()>,
    },
}

/// A cheaply cloneable handle that asks the reconciler to create, check and delete pod endpoints.
#[derive(Clone, Debug)]
pub(crate) struct EndpointClient {
    requests: mpsc::Sender<EndpointRequest>,
}

impl EndpointClient {
    /// Creates a client for endpoint requests, and the queue from which the reconciler receives
    /// them.
    pub(crate) fn new() -> (Self, mpsc::Receiver<EndpointRequest>) {
        let (requests, queue) = mpsc::channel(QUEUE_LEN);
        (Self { requests }, queue)
    }

    /// Allocates the IP addresses for a new pod interface. This waits until the pod's security
    /// identity is known, so the caller must apply a timeout.
    pub(crate) async fn allocate(
        &self,
        endpoint: NewEndpoint,
    ) -> Result<Allocation, EndpointError> {
        self.send(|reply| EndpointRequest::Allocate(endpoint, reply))
            .await
    }

    /// Activates a pod's interface. This waits until the BPF maps contain the pod's endpoint, so
    /// the caller must apply a timeout.
    pub(crate) async fn activate(
        &self,
        attachment: Attachment,
        activation: Activation,
    ) -> Result<(), EndpointError> {
        self.send(|reply| EndpointRequest::Activate {
            attachment,
            activation,
            reply,
        })
        .await
    }

    /// Checks that an endpoint still works.
    ///
    /// # Errors
    /// [`EndpointError::Unknown`] or [`EndpointError::Broken`] if it does not.
    pub(crate) async fn check(&self, attachment: Attachment) -> Result<(), EndpointError> {
        self.send(|reply| EndpointRequest::Check { attachment, reply })
            .await
    }

    /// Deletes an endpoint, if it exists.
    pub(crate) async fn delete(&self, attachment: Attachment) -> Result<(), EndpointError> {
        self.send(|reply| EndpointRequest::Delete { attachment, reply })
            .await
    }

    async fn send<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> EndpointRequest,
    ) -> Result<T, EndpointError> {
        let (reply, response) = oneshot::channel();
        self.requests
            .send(request(reply))
            .await
            .map_err(|_| EndpointError::Stopping)?;
        response.await.unwrap_or(Err(EndpointError::Stopping))
    }
}
