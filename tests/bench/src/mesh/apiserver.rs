//! CPU time of an apiserver that publishes a cluster and reads simulated peers.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use landbridge_lab::Programs;
use tokio::runtime::Runtime;

use super::peers::{self, Peers};
use super::records::Size;
use crate::source::apiserver::{Apiserver, Source};
use crate::source::objects::Size as OwnSize;
use crate::usage::{self, ChangeMeter};

/// After the first copies, the apiserver confirms CAs and writes its backup.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Changes of peers for each own pod, and the pause after each.
const PEER_CHANGES: (usize, Duration) = (2, Duration::from_millis(2));
/// New nodes, and the pause after each. An apiserver handles those of one second together.
const NEW_NODES: (usize, Duration) = (20, Duration::from_secs(1));
/// The earlier build reads all manifests for each change.
const OWN_CHANGES_OF_EARLIER_BUILD: usize = 20;

/// CPU time for one change, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct ChangeTimes {
    pub(super) own_endpoint: f64,
    pub(super) peer_endpoint: f64,
    /// A new one.
    pub(super) peer_node: f64,
}

/// Returns the share of one processor that the apiserver uses during `time` without changes.
pub(super) fn idle_share(
    programs: &Programs,
    (size, own): (Size, OwnSize),
    time: Duration,
) -> Result<f64> {
    let runtime = Runtime::new()?;
    let peers = runtime.block_on(Peers::start(&programs.kvstore(), size))?;
    let apiserver = start(
        &runtime,
        &programs.apiserver(),
        Source::kubernetes(own)?,
        own,
        &peers,
    )?;
    usage::cpu_share(apiserver.id(), time)
}

/// Measures our apiserver, and then the `earlier` one with the same peers.
pub(super) fn change_times(
    programs: &Programs,
    earlier: Option<&Path>,
    (size, own): (Size, OwnSize),
) -> Result<(ChangeTimes, Option<ChangeTimes>)> {
    let runtime = Runtime::new()?;
    let mut peers = runtime.block_on(Peers::start(&programs.kvstore(), size))?;
    let mut measure = |program: &Path, source: Source, own_changes: usize| {
        let mut apiserver = start(&runtime, program, source, own, &peers)?;
        let meter = ChangeMeter::new(apiserver.id())?;
        let own_endpoint = meter.measure(own_changes, || {
            runtime.block_on(apiserver.publish_changes(0..own_changes))
        })?;
        let (changes, pause) = (PEER_CHANGES.0 * own.pods, PEER_CHANGES.1);
        let peer_endpoint = meter.measure(changes, || {
            (0..changes).try_for_each(|_| runtime.block_on(peers.change()).map(|()| sleep(pause)))
        })?;
        let (nodes, pause) = NEW_NODES;
        let peer_node = meter.measure(nodes, || {
            (0..nodes).try_for_each(|_| runtime.block_on(peers.add_node()).map(|()| sleep(pause)))
        })?;
        anyhow::Ok(ChangeTimes {
            own_endpoint,
            peer_endpoint,
            peer_node,
        })
    };
    let ours = measure(&programs.apiserver(), Source::kubernetes(own)?, own.pods)?;
    let earlier = earlier.map(|program| {
        measure(
            program,
            Source::manifests(own)?,
            OWN_CHANGES_OF_EARLIER_BUILD,
        )
    });
    Ok((ours, earlier.transpose()?))
}

/// Returns the CPU seconds that a new apiserver needs to copy the records of all peers, once for
/// each element of `runs`. An element says whether the peers are translated.
pub(crate) fn sync_times(programs: &Programs, size: Size, runs: &[bool]) -> Result<Vec<f64>> {
    const OWN: OwnSize = OwnSize {
        nodes: 1,
        namespaces: 1,
        services: 1,
        pods: 10,
    };

    let runtime = Runtime::new()?;
    let peers = runtime.block_on(Peers::start(&programs.kvstore(), size))?;

    let mut times = Vec::new();
    for &is_translated in runs {
        let mut access = peers.access();
        for peer in &mut access {
            peer.is_translated = is_translated;
        }

        let source = Source::kubernetes(OWN)?;
        let mut apiserver =
            runtime.block_on(Apiserver::start(&programs.apiserver(), source, OWN))?;
        let data_dir = apiserver.data_dir();

        let before = usage::cpu_seconds(apiserver.id())?;
        runtime.block_on(peers::connect(&mut apiserver.client, &data_dir, &access))?;
        times.push(usage::cpu_seconds(apiserver.id())? - before);
    }
    Ok(times)
}

fn start(
    runtime: &Runtime,
    program: &Path,
    source: Source,
    own: OwnSize,
    peers: &Peers,
) -> Result<Apiserver> {
    let mut apiserver = runtime.block_on(Apiserver::start(program, source, own))?;
    let data_dir = apiserver.data_dir();
    runtime.block_on(peers::connect(
        &mut apiserver.client,
        &data_dir,
        &peers.access(),
    ))?;
    sleep(SETTLE_TIME);
    Ok(apiserver)
}
