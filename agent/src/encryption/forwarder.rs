//! Keeps the node's forwarder running with the current plan, and reads its state.
//!
//! The forwarder chooses its paths by itself. Its state is read only for the node report, for
//! `clusterctl why` and for the metrics.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_agent_mesh::{ForwardedRoutes, ForwarderStatus, ForwardingPlan, LinkCut, NodeRef};
use landbridge_kvstore_schema::{BORDER_PORT, EncryptionReport, NodeKeys};
use landbridge_wireguard::LinkKeyCache;
use landbridge_wireguard::control::Request;
use landbridge_wireguard::forwarder::ForwarderConfig;
use tokio::sync::watch;
use tokio::task::block_in_place;

use super::keys::KeyFiles;
use super::process::{NO_REPLY, WireGuardProcess, encrypted_socket, is_timeout, send_or_kill};
use crate::host::node_network::OVERLAY_INTERFACE;

/// How often the forwarder's state is read. This is also how soon a crash is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What the metrics say about the forwarder.
#[derive(Clone, Debug, Default)]
pub(super) struct ForwarderState {
    /// Whether the forwarder is running on a border node.
    pub(super) is_border: bool,
    pub(super) status: ForwarderStatus,
}

pub(super) struct Forwarder {
    run: Run,
    link_keys: LinkKeyCache,
    state: watch::Sender<Arc<ForwarderState>>,
    routes: watch::Sender<Arc<ForwardedRoutes>>,
}

/// What the agent knows about the forwarder in `landbridge-wireguard`.
enum Run {
    /// The agent has just started, or the last request has failed.
    Unknown,
    Stopped,
    Running {
        plan: ForwardingPlan,
        /// The keys of this node from which the link keys were derived.
        keys: NodeKeys,
        next_poll: Instant,
    },
}

impl Forwarder {
    pub(super) fn new(routes: watch::Sender<Arc<ForwardedRoutes>>) -> Self {
        Self {
            run: Run::Unknown,
            link_keys: LinkKeyCache::default(),
            state: watch::Sender::default(),
            routes,
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<ForwarderState>> {
        self.state.subscribe()
    }

    pub(super) fn routes(&self) -> Arc<ForwardedRoutes> {
        Arc::clone(&self.routes.borrow())
    }

    /// Returns when [`Self::poll`] is due, or `None` unless the forwarder is running.
    pub(super) const fn next_poll(&self) -> Option<Instant> {
        match self.run {
            Run::Running { next_poll, .. } => Some(next_poll),
            Run::Unknown | Run::Stopped => None,
        }
    }

    /// Starts, configures or stops the forwarder, as `plan` demands.
    pub(super) async fn update(
        &mut self,
        process: &mut WireGuardProcess,
        plan: Option<&ForwardingPlan>,
        keys: &KeyFiles,
    ) -> anyhow::Result<()> {
        let Some(plan) = plan else {
            return self.stop(process);
        };

        if let Run::Running {
            plan: running_plan,
            keys: running_keys,
            ..
        } = &self.run
            && running_plan == plan
            && *running_keys == keys.public()
        {
            return Ok(());
        }

        match self.configure(process, plan, keys).await {
            Ok(status) => {
                self.run = Run::Running {
                    plan: plan.clone(),
                    keys: keys.public(),
                    next_poll: Instant::now() + POLL_INTERVAL,
                };
                self.publish(status);
                Ok(())
            }
            Err(error) => {
                self.set_not_running(Run::Unknown);
                Err(error.context("cannot run the forwarder"))
            }
        }
    }

    async fn configure(
        &mut self,
        process: &mut WireGuardProcess,
        plan: &ForwardingPlan,
        keys: &KeyFiles,
    ) -> anyhow::Result<ForwarderStatus> {
        if !matches!(self.run, Run::Running { .. }) {
            process.ensure_running().await?;
        }

        let cache = &mut self.link_keys;
        let request = Request::Forward(Box::new(ForwarderConfig {
            plan: plan.clone(),
            keys: block_in_place(|| cache.keys_for(plan, keys.private(), keys.next_private())),
            interface: OVERLAY_INTERFACE.to_owned(),
        }));
        let send = |fds: &[BorrowedFd<'_>]| {
            let reply = send_or_kill(&request, process.folder(), fds).context(NO_REPLY)?;
            anyhow::Ok(reply.forwarder)
        };

        // A forwarder that has outlived the previous agent still has its socket.
        if let Some(status) = send(&[])? {
            return Ok(status);
        }

        let socket = encrypted_socket(BORDER_PORT).with_context(|| {
            format!("cannot open UDP port {BORDER_PORT}: stop the program that uses it")
        })?;
        send(&[socket.as_fd()])?.context("it has stopped: see the log of landbridge-wireguard")
    }

    fn stop(&mut self, process: &WireGuardProcess) -> anyhow::Result<()> {
        if matches!(self.run, Run::Stopped) {
            return Ok(());
        }

        // Any error except a timeout means that there is no process, or one without a forwarder.
        let reply = send_or_kill(&Request::StopForwarder, process.folder(), &[]);
        if let Some(error) = reply.err().filter(is_timeout) {
            return Err(error).context(NO_REPLY);
        }

        self.link_keys = LinkKeyCache::default();
        self.set_not_running(Run::Stopped);
        Ok(())
    }

    /// Reads the forwarder's state. Returns whether WireGuard needs an update, because the forwarder
    /// has stopped or its routes have changed.
    pub(super) fn poll(&mut self, process: &WireGuardProcess) -> bool {
        self.exchange(process, &Request::ReadForwarder)
    }

    /// Replaces the links that drills have cut. Returns the same as [`Self::poll`].
    pub(super) fn cut_links(&mut self, process: &WireGuardProcess, cuts: Vec<LinkCut>) -> bool {
        self.exchange(process, &Request::CutLinks(cuts))
    }

    fn exchange(&mut self, process: &WireGuardProcess, request: &Request) -> bool {
        let Run::Running { next_poll, .. } = &mut self.run else {
            return false;
        };

        let reply = send_or_kill(request, process.folder(), &[]);
        *next_poll = Instant::now() + POLL_INTERVAL;

        if let Some(status) = reply.ok().and_then(|reply| reply.forwarder) {
            return self.publish(status);
        }
        self.set_not_running(Run::Unknown);
        true
    }

    fn set_not_running(&mut self, run: Run) {
        self.run = run;
        self.publish(ForwarderStatus::default());
    }

    /// Publishes the forwarder's state, and returns whether its routes have changed.
    fn publish(&self, status: ForwarderStatus) -> bool {
        let has_new_routes = **self.routes.borrow() != status.routes;
        if has_new_routes {
            self.routes.send_replace(Arc::new(status.routes.clone()));
        }

        let is_border =
            matches!(&self.run, Run::Running { plan, .. } if plan.is_border(&plan.this_node));
        self.state
            .send_replace(Arc::new(ForwarderState { is_border, status }));
        has_new_routes
    }

    /// Returns the neighbours whose links are up, and whether each knows this node's next key.
    pub(super) fn live_neighbours(&self) -> Vec<(NodeRef, bool)> {
        let state = self.state.borrow();
        let links = state.status.links.iter();
        links
            .filter(|link| link.down_for.is_none())
            .map(|link| (link.neighbour.clone(), link.knows_next_key))
            .collect()
    }

    pub(super) fn add_to_report(&self, plan: &ForwardingPlan, report: &mut EncryptionReport) {
        let status = &self.state.borrow().status;

        report.bad_links = status.bad_links(plan);
        for (cluster, paths) in &mut report.clusters {
            paths.forwarded = status.paths_to(plan, cluster);
        }
    }
}
