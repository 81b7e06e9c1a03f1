//! Injects a fault into clusters and renews its lease. If this program dies, the lease expires and
//! the fault ends.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail};
use futures_util::future::{join_all, try_join_all};
use landbridge_api::faults::faults_client::FaultsClient;
use landbridge_api::faults::{
    Fault, InjectRequest, InjectResponse, ListRequest, MissingNode, RemoveRequest,
};
use landbridge_output::escaped;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use crate::client::admin::Cluster;
use crate::terminal::reading::SUMMARY;

/// The lease duration of an injected fault. If this program dies and stops renewing the lease, the
/// fault ends after this time.
pub(super) const LEASE: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a call to a cluster, which itself waits up to 3 seconds for an unresponsive node.
/// The timeout is short enough for a second attempt before the lease expires.
const CALL_TIMEOUT: Duration = Duration::from_millis(3500);

/// A handle for injecting, renewing and removing the fault of a drill in all participating
/// clusters.
pub(super) struct Lease {
    injections: Vec<Injection>,
    /// All known clusters, which are checked to ensure that no other drill is injecting a fault.
    clusters: Vec<Cluster>,
}

/// The error with which a drill ends when someone runs `clusterctl drill stop`.
#[derive(Debug)]
pub(super) struct Stopped;

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("another user stopped the drill")
    }
}

impl std::error::Error for Stopped {}

/// Identifies a node across all clusters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeKey {
    cluster: String,
    node: String,
}

/// A fault definition, together with the connection to the cluster that injects the fault.
struct Injection {
    cluster: Cluster,
    fault: Fault,
}

impl Injection {
    fn client(&self) -> FaultsClient<Channel> {
        FaultsClient::new(self.cluster.channel.clone())
    }

    async fn inject(&self, dry_run: bool) -> anyhow::Result<InjectResponse> {
        let lease_millis = u32::try_from(LEASE.as_millis()).unwrap_or(u32::MAX);
        let request = InjectRequest {
            fault: Some(self.fault.clone()),
            lease_millis,
            dry_run,
        };
        let response = timeout(CALL_TIMEOUT, self.client().inject(request)).await;
        let response =
            response.map_err(|_| anyhow!("cluster {} does not respond", self.cluster))?;
        match response {
            Err(status) if status.code() == Code::Aborted => Err(Stopped.into()),
            response => Ok(response
                .map_err(|status| self.cluster.error(&status))?
                .into_inner()),
        }
    }

    /// Renews the fault's lease in this cluster. Fails if any node does not renew the lease, except
    /// for the `missing` nodes, which never injected the fault.
    async fn renew(&self, missing: &[MissingNode]) -> anyhow::Result<()> {
        let mut response = self.inject(false).await?;
        response
            .missing_nodes
            .retain(|node| missing.iter().all(|known| known.node != node.node));
        self.missing(&response)
            .first()
            .map_or(Ok(()), |node| Err(anyhow!("{node}")))
    }

    /// Renews the lease of the injected fault periodically. A failed renewal is retried as long as
    /// there is time before the lease expires.
    async fn keep_renewing(&self, missing: &[MissingNode]) -> anyhow::Result<Infallible> {
        let mut renewed_at = Timestamp::now();
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let requested_at = Timestamp::now();
            // Give up if the lease has expired, because renewing it would inject the fault again.
            if renewed_at.elapsed() > LEASE {
                bail!("the fault's lease expired, because this program was suspended");
            }

            let response = self.renew(missing).await;
            let age = renewed_at.elapsed();
            match response {
                Ok(()) => renewed_at = requested_at,
                Err(error) if error.is::<Stopped>() => return Err(error),
                Err(error) if age + RENEWAL_INTERVAL + CALL_TIMEOUT > LEASE => {
                    return Err(error.context("cannot renew the fault"));
                }
                Err(_) => {}
            }
        }
    }

    /// Names the nodes that do not inject the fault, with the reason.
    fn missing(&self, response: &InjectResponse) -> Vec<String> {
        let name = |node: &MissingNode| {
            format!(
                "{}/{}: {}",
                self.cluster,
                escaped(&node.node),
                escaped(&node.reason)
            )
        };
        response.missing_nodes.iter().map(name).collect()
    }
}

/// A point in time on two clocks. Neither is enough alone: the monotonic clock stops while a laptop
/// sleeps, and the wall clock can step back.
#[derive(Clone, Copy)]
struct Timestamp {
    monotonic: Instant,
    wall_clock: SystemTime,
}

impl Timestamp {
    fn now() -> Self {
        Self {
            monotonic: Instant::now(),
            wall_clock: SystemTime::now(),
        }
    }

    fn elapsed(self) -> Duration {
        self.monotonic
            .elapsed()
            .max(self.wall_clock.elapsed().unwrap_or_default())
    }
}

impl Lease {
    /// Creates the handle for a drill's faults without injecting them yet. `faults` is keyed by the
    /// name of the injecting cluster, and `clusters` lists all known clusters.
    pub(super) fn new(
        faults: BTreeMap<String, Fault>,
        clusters: Vec<Cluster>,
        find_cluster: impl Fn(&str) -> anyhow::Result<Cluster>,
    ) -> anyhow::Result<Self> {
        let mut injections = Vec::new();
        for (name, fault) in faults {
            injections.push(Injection {
                cluster: find_cluster(&name)?,
                fault,
            });
        }
        Ok(Self {
            injections,
            clusters,
        })
    }

    /// Checks that no other drill is running, and returns the nodes that cannot inject the fault.
    pub(super) async fn check(&self) -> anyhow::Result<Vec<String>> {
        self.check_other_drills().await?;
        let mut missing = Vec::new();
        for injection in &self.injections {
            missing.extend(injection.missing(&injection.inject(true).await?));
        }
        Ok(missing)
    }

    /// Refuses a second fault in the mesh: together, two drills could take down all clusters of a service.
    pub(super) async fn check_other_drills(&self) -> anyhow::Result<()> {
        self.look_for_other_drills(true).await
    }

    /// Fails if any cluster is injecting the fault of another drill. Clusters that return an error
    /// are ignored unless `must_respond` is set.
    async fn look_for_other_drills(&self, must_respond: bool) -> anyhow::Result<()> {
        let checks = self
            .clusters
            .iter()
            .map(|cluster| self.ensure_no_other_fault(cluster, must_respond));
        try_join_all(checks).await.map(drop)
    }

    /// Fails if `cluster` is injecting a fault that does not belong to this drill. A failure to
    /// list the cluster's faults is ignored unless `must_respond` is set.
    async fn ensure_no_other_fault(
        &self,
        cluster: &Cluster,
        must_respond: bool,
    ) -> anyhow::Result<()> {
        let response = FaultsClient::new(cluster.channel.clone())
            .list(ListRequest {})
            .await;
        let active_faults = match response {
            Ok(response) => response.into_inner().faults,
            // A cluster that is too old to implement the faults API cannot be injecting a fault.
            Err(status) if status.code() == Code::Unimplemented || !must_respond => {
                return Ok(());
            }
            Err(status) => return Err(cluster.error(&status)),
        };

        let belongs_to_this_drill = |fault: &Fault| {
            self.injections
                .iter()
                .any(|injection| injection.fault.id == fault.id)
        };
        let mut other_faults = active_faults
            .iter()
            .filter(|active| !active.fault.as_ref().is_some_and(belongs_to_this_drill));
        let Some(active) = other_faults.next() else {
            return Ok(());
        };

        let id = active
            .fault
            .as_ref()
            .map_or_default(|fault| escaped(&fault.id));
        let time_left = humantime::format_duration(Duration::from_secs(
            u64::from(active.remaining_millis).div_ceil(1000),
        ));
        bail!(
            "cluster {cluster} has the fault {id} of another drill; it ends within {time_left}, unless that drill continues"
        );
    }

    /// Injects the fault in all clusters, and removes it everywhere if any cluster fails. Returns,
    /// for each cluster, the nodes that did not inject the fault.
    ///
    /// With `on_all_nodes`, such a node is an error, because its clients would not see the fault.
    pub(super) async fn inject(&self, on_all_nodes: bool) -> anyhow::Result<Vec<Vec<MissingNode>>> {
        let inject = async |injection: &Injection| {
            let response = injection.inject(false).await?;
            match injection.missing(&response).first() {
                Some(node) if on_all_nodes => Err(anyhow!("{node}")),
                _ => Ok(response.missing_nodes),
            }
        };

        let injected: anyhow::Result<_> = join_all(self.injections.iter().map(inject))
            .await
            .into_iter()
            .collect();
        if injected.is_err() {
            // Ignore a failure to remove the fault, because it ends anyway when its lease expires.
            drop(self.remove().await);
        }
        injected.context("cannot inject the fault")
    }

    /// Keeps the fault active by renewing its lease. Returns only with an error: if a renewal
    /// fails, if someone stops the drill, or if another drill is running.
    ///
    /// `missing` lists the nodes of each cluster that never injected the fault, as returned by
    /// [`Self::inject`]. Renewal failures on these nodes are ignored.
    pub(super) async fn keep(&self, missing: &[Vec<MissingNode>]) -> anyhow::Error {
        let injections = self.injections.iter().zip(missing);
        let renewals =
            try_join_all(injections.map(|(injection, nodes)| injection.keep_renewing(nodes)));

        // Check again that no other drill is running, because two drills that start together can
        // both pass the check before either has injected its fault.
        match tokio::try_join!(self.look_for_other_drills(false), renewals) {
            Err(error) => error,
            Ok(_) => anyhow!("no cluster injects the fault"),
        }
    }

    /// Returns how many application connections each node's agent has closed so far because their
    /// backend or its node was gone. Clusters that do not respond are left out.
    pub(super) async fn aborted_connections(&self) -> BTreeMap<NodeKey, u64> {
        let statuses = self.clusters.iter().map(async |cluster| {
            timeout(CALL_TIMEOUT, cluster.api.clone().get_status(SUMMARY)).await
        });
        let statuses = join_all(statuses)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .map(tonic::Response::into_inner);

        let mut counts = BTreeMap::new();
        for status in statuses {
            for node in status.nodes.into_iter().filter(|node| node.reporting) {
                let key = NodeKey {
                    cluster: status.cluster.clone(),
                    node: node.name,
                };
                counts.insert(key, node.aborted_connections);
            }
        }
        counts
    }

    /// Ends the fault in all clusters.
    pub(super) async fn remove(&self) -> anyhow::Result<()> {
        let remove = async |injection: &Injection| {
            let request = RemoveRequest {
                id: injection.fault.id.clone(),
                stop: false,
            };
            let removed = timeout(CALL_TIMEOUT, injection.client().remove(request)).await;
            match removed {
                Err(_) => Err(anyhow!("cluster {} does not respond", injection.cluster)),
                Ok(Err(status)) if status.code() != Code::NotFound => {
                    Err(injection.cluster.error(&status))
                }
                Ok(_) => Ok(()),
            }
        };

        let removed = join_all(self.injections.iter().map(remove)).await;
        match removed.into_iter().find_map(Result::err) {
            None => Ok(()),
            Some(error) => Err(error.context(format!(
                "cannot end the fault immediately; it expires within {} s",
                LEASE.as_secs()
            ))),
        }
    }
}
