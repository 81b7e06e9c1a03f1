//! Answers the HTTP health probes of Cilium agents, while the mesh has Cilium nodes.
//!
//! Cilium calls `GET /hello` at each node IP and health IP (`pkg/health/probe/responder`).

use axum::Router;
use axum::routing::get;
use landbridge_agent_mesh::ProbeTargets;
use landbridge_daemon::http;
use tokio::sync::watch;

use crate::services::health_check_ports::listen;

const PORT: u16 = 4240;

/// Serves Cilium's health port whenever the mesh has at least one Cilium node. Never returns.
pub(crate) async fn run(mut nodes: watch::Receiver<ProbeTargets>) -> ! {
    let has_cilium = |nodes: &ProbeTargets| nodes.values().any(|target| target.node.is_cilium);
    while nodes.wait_for(has_cilium).await.is_ok() {
        let serve = async {
            http::serve(
                listen(None, PORT).await,
                Router::new().route("/hello", get(())),
            )
            .await;
        };
        tokio::select! {
            () = serve => {}
            _ = async { nodes.wait_for(|nodes| !has_cilium(nodes)).await.is_ok() } => {}
        }
    }
    // The reconciler has ended. Wait forever, so that the agent reports the reconciler's error.
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use landbridge_agent_mesh::{MeshNode, ProbeTarget};
    use landbridge_kvstore_schema::{AddressType, ClusterId, MaxClusters, Node, NodeAddress};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::task::yield_now;

    use super::*;

    fn nodes(is_cilium: bool) -> ProbeTargets {
        let record = Node {
            addresses: vec![NodeAddress {
                address_type: AddressType::InternalIp,
                ip: [172, 30, 2, 1].into(),
            }],
            ipv4_pod_cidrs: vec!["10.2.1.0/24".parse().unwrap()],
            ipv4_health: is_cilium.then_some([10, 2, 1, 9].into()),
            ..Node::new("b1".parse().unwrap())
        };
        let cluster_id = ClusterId::new(2, MaxClusters::Of255).unwrap();
        let node = MeshNode::new(&"b".parse().unwrap(), cluster_id, &record).unwrap();

        let target = ProbeTarget::new(&Arc::new(node), None, |_| true);
        target.into_iter().collect()
    }

    #[tokio::test]
    async fn the_port_is_open_only_for_cilium() {
        let (sender, receiver) = watch::channel(ProbeTargets::default());
        let _task = tokio::spawn(run(receiver));
        for is_cilium in [false, true, false] {
            sender.send_replace(nodes(is_cilium));
            // The runtime has one thread, so the task has its turn now.
            yield_now().await;
            let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT)).await;
            assert_eq!(stream.is_ok(), is_cilium);
            let (Ok(mut stream), mut response) = (stream, String::new()) else {
                continue;
            };
            stream
                .write_all(b"GET /hello HTTP/1.1\r\nHost: node\r\n\r\n")
                .await
                .unwrap();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(
                response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n"),
                "{response}"
            );
        }
    }
}
