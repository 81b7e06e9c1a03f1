//! Cluster b of the demo, as a peer of a Kubernetes cluster.

use landbridge_lab::{Deployment, Kubernetes, Lab, Programs};

use crate::helm::{clusterctl, logs};

/// Starts it, and connects it.
pub(crate) fn connect(lab: &Lab, cluster: &Kubernetes) -> Deployment {
    let manifests = landbridge_demo::guides::repository().join("deploy/demo/b");
    let peer = Deployment::start(lab, "b", &Programs::beside_this().unwrap(), &manifests).unwrap();
    clusterctl(
        cluster,
        &format!("connect a {} --timeout 2m", target(&peer)),
    )
    .unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)));
    peer
}

/// Its name for `clusterctl`.
pub(crate) fn target(peer: &Deployment) -> String {
    format!("unix://{}", peer.admin_socket().display())
}
