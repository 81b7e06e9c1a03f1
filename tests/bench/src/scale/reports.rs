//! What a node writes through Raft while nodes join other clusters.

use std::time::Duration;

use anyhow::{Result, bail};
use etcd_client::WatchOptions;
use landbridge_kvstore_schema::Area;
use landbridge_lab::Programs;
use landbridge_simulator::Shape;
use tokio::time::timeout;

use super::scene::{Plan, Scene};
use super::{Figures, Metric, Scale};

const WRITTEN_BYTES: Metric =
    Metric::relative("bytes that a node writes to the store", "B/s", 0.01, 50.0);
pub(super) const METRICS: &[Metric] = &[WRITTEN_BYTES];

const PEER_COUNT: u32 = 254;
const NODES_PER_PEER: u32 = 8;
const EVENT_COUNT: u32 = 60;
const EVENT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let plan = Plan {
        peer_count: scale.of(PEER_COUNT).try_into()?,
        peers: Shape::of_nodes(NODES_PER_PEER),
        real_pods: 0,
    };
    let mut scene = Scene::start(programs, plan)?;
    scene.connect_peers()?;

    let prefix = Area::Health.prefix();
    let options = WatchOptions::new().with_prefix();
    let mut writes = scene
        .mesh
        .with_store(async |store| Ok(store.watch(prefix.as_str(), Some(options)).await?))?;

    let mut written_bytes = 0;
    for _ in 0..EVENT_COUNT {
        scene.mesh.peers.add_node();

        let counting = async {
            while let Some(response) = writes.message().await? {
                for record in response.events().iter().filter_map(|event| event.kv()) {
                    written_bytes += record.key().len() + record.value().len();
                }
            }
            bail!("the store has ended the watch")
        };
        scene
            .mesh
            .with_store(async |_| timeout(EVENT_INTERVAL, counting).await.unwrap_or(Ok(())))?;
    }

    let seconds = (EVENT_INTERVAL * EVENT_COUNT).as_secs_f64();
    figures.set(
        WRITTEN_BYTES,
        f64::from(u32::try_from(written_bytes)?) / seconds,
    );
    Ok(())
}
