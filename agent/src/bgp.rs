//! The BGP speaker, which announces load balancer addresses and pod CIDRs to routers.
//!
//! ```text
//! reconciler ─ BgpPlan ─► Speaker ─► one Peer for each router ─┬─► connection: BGP over TCP
//!                                        │                     └─► liveness: BFD over UDP
//!                       report, metrics ◄┘ PeerStatus                 └─► BFD_SESSIONS map
//! ```
//!
//! - The speaker connects only when it knows all of its routes, and the BPF maps have been written.
//! - When the agent stops, the connections just close. Routers then keep the routes (graceful
//!   restart), and the datapath answers their BFD packets until the next agent takes over.
//! - `landbridge-agent cleanup` ends that wait (`withdrawal`).
//! - The protocols are in the crate `landbridge-bgp`, and the plan comes from `agent/mesh`.

mod connection;
mod endpoints;
mod interfaces;
mod liveness;
mod peer;
mod stand_in;
mod status;
pub(crate) mod withdrawal;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use landbridge_bgp::{BgpPlan, PeerId, PlannedSession, Restart};
use landbridge_daemon::task_output;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, info_span, warn};

use self::peer::Peer;
use self::stand_in::StandIns;
pub(crate) use self::status::SpeakerStatus;
use self::withdrawal::SessionFile;
use crate::datapath::OpenDatapath;
use crate::node::NodeContext;

/// How often the datapath's entries for BFD sessions that no longer exist are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// How often the addresses of advertised interfaces are read.
const INTERFACE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node with a new datapath leaves open connections to other nodes. It uses the backends on
/// another node only once that node has answered its probes, and would take such connections for its own.
const WARM_UP: Duration = Duration::from_secs(10);

/// What the sessions with all routers share.
struct Shared {
    stand_ins: StandIns,
    status: watch::Sender<SpeakerStatus>,
    /// The interfaces on which the datapath can answer BFD packets.
    ethernet_uplinks: BTreeSet<u32>,
}

/// The means to change and to end a running peer.
struct PeerControl {
    desired: watch::Sender<PlannedSession>,
    /// Makes the peer withdraw its routes. Merely dropping this struct must not do that, because it
    /// is also dropped when the agent stops.
    removal: CancellationToken,
}

struct Speaker {
    shared: Arc<Shared>,
    plan: watch::Receiver<Option<BgpPlan>>,
    /// What the first session with a router says about this node.
    restart: Restart,
    peers: BTreeMap<PeerId, PeerControl>,
    /// The peers that are saying goodbye. A successor waits, so that only one uses their addresses.
    ending: BTreeSet<PeerId>,
    tasks: JoinSet<PeerId>,
    session_file: SessionFile,
}

/// Adds the speaker's task, its section of the node report and its problems. `has_kept_datapath`
/// says whether an earlier agent's programs were still forwarding when this agent started.
///
/// # Errors
/// If another part of the agent has taken the map of BFD sessions.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    datapath: &mut OpenDatapath,
    has_kept_datapath: bool,
) -> anyhow::Result<watch::Receiver<SpeakerStatus>> {
    let bfd_sessions = datapath
        .maps
        .take_bfd_sessions()
        .context("bug: the map of BFD sessions was already taken")?;
    let ethernet_uplinks = node.uplinks.iter().filter(|uplink| uplink.is_ethernet);
    let shared = Shared {
        stand_ins: StandIns::new(bfd_sessions),
        status: watch::Sender::default(),
        ethernet_uplinks: ethernet_uplinks.map(|uplink| uplink.index).collect(),
    };

    let status = shared.status.subscribe();
    node.report
        .follow(status.clone(), |report, status| status.add_to(report));

    let speaker = Speaker {
        shared: Arc::new(shared),
        plan: node.plan.bgp.subscribe(),
        restart: if has_kept_datapath {
            Restart::Agent
        } else {
            Restart::Datapath
        },
        peers: BTreeMap::new(),
        ending: BTreeSet::new(),
        tasks: JoinSet::new(),
        session_file: SessionFile::new(&node.settings.socket),
    };
    node.tasks.add("BGP speaker", speaker.run());
    Ok(status)
}

impl Speaker {
    async fn run(mut self) -> anyhow::Result<()> {
        // Wait for the first plan, which says which of the previous agent's sessions are still needed.
        if self.plan.wait_for(Option::is_some).await.is_err() {
            return std::future::pending().await;
        }
        let mut sweeps = interval_at(Instant::now() + SWEEP_INTERVAL, SWEEP_INTERVAL);

        let mut warm_up = pin!(sleep(WARM_UP));
        let mut is_warming_up = self.restart == Restart::Datapath;

        loop {
            let mut plan = self.plan.borrow_and_update().clone().unwrap_or_default();
            if is_warming_up {
                plan.hold_back_movable_routes();
            }

            let interfaces = plan.advertised_interfaces();
            let has_interfaces = !interfaces.is_empty();

            match interfaces::read_addresses(interfaces).await {
                Ok(addresses) => {
                    plan.add_interface_routes(&addresses);
                    self.follow_plan(plan);
                }
                // An incomplete plan would withdraw routes.
                Err(error) => {
                    warn!(%error, "cannot read the addresses of advertised interfaces, retrying");
                }
            }

            tokio::select! {
                () = sleep(INTERFACE_INTERVAL), if has_interfaces => {}
                () = &mut warm_up, if is_warming_up => is_warming_up = false,
                Ok(()) = self.plan.changed() => {}
                Some(ended) = self.tasks.join_next() => {
                    let id = task_output(ended).await;
                    self.ending.remove(&id);
                    self.shared.status.send_modify(|status| drop(status.peers.remove(&id)));
                }
                _ = sweeps.tick() => self.shared.stand_ins.remove_abandoned(SWEEP_INTERVAL),
            }
        }
    }

    /// Starts, updates and ends peers, so that they match the latest plan.
    fn follow_plan(&mut self, plan: BgpPlan) {
        self.session_file.save(&plan);

        let removed = self
            .peers
            .extract_if(.., |id, _| !plan.sessions.contains_key(id));
        for (id, control) in removed {
            control.removal.cancel();
            self.ending.insert(id);
        }

        for (id, session) in plan.sessions {
            if let Some(control) = self.peers.get(&id) {
                control.desired.send_if_modified(|current| {
                    let is_different = *current != session;
                    if is_different {
                        *current = session;
                    }
                    is_different
                });
            } else if self.ending.iter().all(|ending| ending.router != id.router) {
                self.start_peer(id, session);
            }
        }

        self.shared.status.send_if_modified(|status| {
            let is_different = status.plan_problems != plan.problems;
            status.plan_problems = plan.problems;
            is_different
        });
    }

    fn start_peer(&mut self, id: PeerId, session: PlannedSession) {
        let control = PeerControl {
            desired: watch::Sender::new(session),
            removal: CancellationToken::new(),
        };
        let span = info_span!("bgp", router = %id.router);
        let peer = Peer::new(id.clone(), Arc::clone(&self.shared), &control);

        self.tasks.spawn(peer.run(self.restart).instrument(span));
        self.peers.insert(id, control);
    }
}
