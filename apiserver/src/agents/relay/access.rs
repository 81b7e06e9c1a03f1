//! Decides which flows each client of the flow relay may read.

use landbridge_daemon::mutual_tls;
use landbridge_kvstore_schema::{ClusterName, Grantee};
use landbridge_pki::user::User;
use tonic::{Extensions, Status};

use crate::store::RecordView;

/// How the relay authorizes its clients.
#[derive(Clone)]
pub(super) enum Access {
    /// Every client may read all flows. This is for a Unix socket that only administrators can
    /// open.
    Everything,
    ByCertificate {
        /// The name of the local cluster.
        cluster: ClusterName,
        readers: RecordView<ClusterName, Grantee>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// A client that belongs to this cluster.
    Own,
    /// A connected cluster, which may only read the flows of this cluster's own nodes.
    Peer(ClusterName),
}

impl Access {
    /// Identifies and authorizes the client that has sent a request to the flow relay.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the client may not read flows.
    pub(super) fn client(&self, request: &Extensions) -> Result<Client, Status> {
        let Self::ByCertificate { cluster, readers } = self else {
            return Ok(Client::Own);
        };

        let name = request.get().map_or_default(mutual_tls::User::name);
        match User::parse(cluster, name) {
            Ok(User::Hubble | User::Admin) => Ok(Client::Own),
            Ok(User::Remote(peer)) if reads_flows(readers, &peer) => Ok(Client::Peer(peer)),
            Ok(User::Remote(peer)) => Err(Status::permission_denied(format!(
                "cluster {peer} may not read the flows of cluster {cluster}: allow it with `clusterctl connect {cluster} \
                 {peer} --share-flows`"
            ))),
            _ => Err(Status::permission_denied(format!(
                "{name:?} may not read flows: use a certificate for hubble-{cluster}"
            ))),
        }
    }

    /// Waits until a client may no longer read flows.
    pub(super) async fn revoked(readers: Option<RecordView<ClusterName, Grantee>>, client: Client) {
        if let (Some(mut readers), Client::Peer(peer)) = (readers, client) {
            while reads_flows(&readers, &peer) {
                if readers.changed().await.is_err() {
                    return;
                }
            }
            return;
        }
        std::future::pending::<()>().await;
    }

    pub(super) fn readers(&self) -> Option<RecordView<ClusterName, Grantee>> {
        match self {
            Self::Everything => None,
            Self::ByCertificate { readers, .. } => Some(readers.clone()),
        }
    }
}

fn reads_flows(readers: &RecordView<ClusterName, Grantee>, peer: &ClusterName) -> bool {
    let readers = readers.borrow();
    readers
        .as_ref()
        .and_then(|readers| readers.records.get(peer))
        .is_some_and(|reader| reader.reads_flows)
}
