//! A cluster never confirms an epoch for nodes that have not received it.

use std::fs;

use landbridge_kvstore_schema::{Confirmations, Epoch, LandbridgeRecord, NodeEpochs};
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

const SECOND_NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: lyon2}, spec: {podCIDR: 10.2.2.0/24}, \
                           status: {addresses: [{type: InternalIP, address: 172.30.2.2}]}}";

async fn read<T: LandbridgeRecord>(cluster: &Cluster, key: &str) -> Option<T> {
    let stored = cluster.store.get(key).await.ok()??;
    Some(T::decode(key, &stored.value).unwrap())
}

/// Writes a report as the agent of `node`, as soon as the store admits the agent.
async fn report(cluster: &Cluster, node: &str, epochs: NodeEpochs) {
    let store = cluster.store_as(&format!("agent-{node}"));
    let key = NodeEpochs::key(&node.parse().unwrap()).to_string();

    wait_until_async("the report is written", async || {
        store.put(&key, epochs.encode(), None).await
    })
    .await;
}

/// Waits until `cluster` knows that the nodes of `reader` have reached `epoch`, except for stalled nodes.
async fn wait_for_confirmations(cluster: &Cluster, reader: &str, epoch: u64) -> Confirmations {
    let key = Confirmations::copy_key(&reader.parse().unwrap()).to_string();

    wait_until_async("the epoch is confirmed", async || {
        let confirmations: Confirmations = read(cluster, &key).await?;
        (confirmations.epoch >= epoch).then_some(confirmations)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_its_agent_stays_stalled_after_a_rebuild() {
    let mut paris = Cluster::start("paris", 1).await;
    let mut lyon = Cluster::start("lyon", 2).await;
    fs::write(lyon.manifest("node2.yaml"), SECOND_NODE).unwrap();
    connect(&mut paris, &mut lyon).await;
    let at_epoch = |epoch| NodeEpochs {
        applied: ["paris", "lyon"]
            .map(|cluster| (cluster.parse().unwrap(), epoch))
            .into(),
        wanted: 0,
    };

    report(&lyon, "lyon2", at_epoch(5)).await;
    wait_until_async("the node's epochs are backed up", async || {
        let mut files = fs::read_dir(lyon.args.store.data_dir.join("backup")).ok()?;
        files.find_map(|file| {
            fs::read_to_string(file.ok()?.path())
                .ok()?
                .find("epochs/checkpoint")
        })
    })
    .await;

    lyon.stop().await;
    fs::remove_dir_all(lyon.args.store.data_dir.join("store")).unwrap();
    lyon.restart().await;
    report(&lyon, "lyon1", at_epoch(9)).await;

    for cluster in [&paris, &lyon] {
        let confirmations = wait_for_confirmations(cluster, "lyon", 9).await;
        let epoch = confirmations.epoch_of(&"lyon2".parse().unwrap());
        assert_eq!(epoch, 5, "in {}", cluster.name);
    }

    // A new node may inherit the pod CIDR, so the removal must begin an epoch even without a report.
    let before: Epoch = read(&lyon, Epoch::KEY).await.unwrap();
    fs::remove_file(lyon.manifest("node2.yaml")).unwrap();
    wait_until_async("an epoch follows the node's removal", async || {
        let epoch: Epoch = read(&lyon, Epoch::KEY).await?;
        (epoch.after_node_removal > before.number).then_some(())
    })
    .await;
}

mod full {
    use std::future::pending;

    use landbridge_kvstore_schema::Peer;
    use tokio::io::copy_bidirectional;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// Relays connections to the store of `cluster`, and returns the relay's URL. After `partition`,
    /// the connections stay open but carry no more data.
    async fn start_relay(cluster: &Cluster, partition: CancellationToken) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let store_address = cluster.args.store.advertise[0].replace("https://", "");

        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut store = TcpStream::connect(&store_address).await.unwrap();
                let partition = partition.clone();

                tokio::spawn(async move {
                    let relaying = copy_bidirectional(&mut client, &mut store);
                    if partition.run_until_cancelled(relaying).await.is_none() {
                        pending::<()>().await;
                    }
                });
            }
        });
        url
    }

    /// Connects a cluster that is marked as Cilium, and stops it so that the test can use its user.
    async fn add_cilium_peer(cluster: &mut Cluster, name: &'static str, id: u8) {
        let mut peer_cluster = Cluster::start(name, id).await;
        connect(cluster, &mut peer_cluster).await;
        peer_cluster.stop().await;

        let key = Peer::key(&name.parse().unwrap()).to_string();
        let peer = Peer {
            is_cilium: true,
            ..read(cluster, &key).await.unwrap()
        };
        cluster.store.put(&key, peer.encode(), None).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cilium_peer_confirms_epochs_only_while_it_can_read_the_store() {
        let mut paris = Cluster::start("paris", 1).await;
        for (name, id) in [("cut-off", 2), ("stopped", 3), ("watching", 4)] {
            Box::pin(add_cilium_peer(&mut paris, name, id)).await;
        }

        let partition = CancellationToken::new();
        let relay = start_relay(&paris, partition.clone()).await;
        let _cut_off_feed = paris
            .relayed_store_as("remote-cut-off", relay)
            .feed("cilium/state/");
        let stopped_feed = paris.store_as("remote-stopped").feed("cilium/state/");
        let _watching_feed = paris.store_as("remote-watching").feed("cilium/state/");

        let first: Epoch = read(&paris, Epoch::KEY).await.unwrap();
        for peer in ["cut-off", "stopped", "watching"] {
            wait_for_confirmations(&paris, peer, first.number).await;
        }

        partition.cancel();
        drop(stopped_feed);
        let request = NodeEpochs {
            wanted: first.number + 1,
            ..NodeEpochs::default()
        };
        report(&paris, "paris1", request).await;

        // Peers are checked in the order of their names, so this peer comes last.
        wait_for_confirmations(&paris, "watching", first.number + 1).await;
        for peer in ["cut-off", "stopped"] {
            let confirmations = wait_for_confirmations(&paris, peer, first.number).await;
            assert_eq!(confirmations.epoch, first.number, "{peer}");
        }
    }
}
