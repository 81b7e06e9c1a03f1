//! `clusterctl connect`: connects two clusters, or leaves both unchanged.
//!
//! ```text
//! describe both ─► preflight ─► certificates ─► add peers ─► verify ─► confirm
//!                  no changes   └─── on any failure: undo ────────┘
//! ```
//!
//! A cluster removes a peer that is not confirmed in time. So nothing remains if this command is killed, with
//! one exception: if that happens between the two confirmations, only one cluster has the other as its peer.
//! The next preflight reports this. A connection that another user confirmed meanwhile is not undone.

mod api;
mod apply;
mod cilium;
mod encryption;
mod outdated;
mod preflight;
mod verify;

use std::cell::Cell;
use std::fmt;
use std::future::ready;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use landbridge_api::admin::{
    AddPeerRequest, AddPeerResponse, ConfirmPeerRequest, DescribeClusterRequest,
    DescribeClusterResponse, GetStatusRequest, GetStatusResponse, RemovePeerRequest,
    RequestCertificateRequest, SignCertificateRequest,
};
use landbridge_output::{Mark, eprintln, escaped, print_line};
use tokio::sync::Mutex;
use tokio::time::{Instant as Deadline, sleep};

use self::api::{Api, Invited};
pub(crate) use self::apply::Apply;
pub(crate) use self::cilium::{Cilium, CiliumOptions};
pub(crate) use self::encryption::Encryption;
use self::outdated::Consent;
use crate::client::admin::Cluster;
use crate::client::contexts::{ClusterContext, Contexts};
use crate::commands::node_cidrs::listed;
use crate::runtime;
use crate::terminal::completion::clusters;
use crate::terminal::confirmation::ask;
use crate::terminal::signals::Signals;

/// Time between two looks at the state of both clusters.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pairs of clusters that are connected at the same time: all of twelve clusters.
const PAIRS_AT_ONCE: usize = 66;
/// Added to the timeout for the steps before and after the verification.
const CONFIRM_MARGIN: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// A kubelet needs up to two minutes to show a changed Secret to a pod.
const CILIUM_TIMEOUT: Duration = Duration::from_mins(5);
/// With the margin it stays below one hour, the longest time for which clusters keep an unconfirmed peer.
const MAX_TIMEOUT: Duration = Duration::from_mins(30);

/// Connect two clusters
///
/// The clusters exchange certificates and read each other's records. The command succeeds once all nodes have
/// the records of the other cluster and packets have passed between all nodes. It lists nodes that are down,
/// and leaves them out. If a step fails, both clusters are left unchanged. Nothing restarts.
///
/// The nodes encrypt their traffic with WireGuard, at UDP port 51871. That also works across NAT.
///
/// For clusters that are connected already, it renews the certificates, the addresses of the stores and the pod CIDRs. Only
/// `clusterctl node-cidrs` changes where they may have nodes.
///
/// If a cluster was rebuilt, or only one cluster still has the other as its peer, the command asks before it replaces the old
/// connection. That connection does not come back if a later step fails.
///
/// A cluster on Kubernetes has the name of its context in the kubeconfig. One of two clusters may run Cilium instead of Landbridge.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Connect {
    /// First cluster: a context of the kubeconfig, a name in the configuration, or the address of an admin API
    #[arg(value_name = "CLUSTER", add = clusters())]
    near: String,
    /// Second cluster. With more, all pairs are connected at the same time
    #[arg(value_name = "PEER", required = true, add = clusters())]
    far: Vec<String>,
    /// Undo all steps if the nodes are not connected after this time, at most 30m [default: 30s; 5m with Cilium; 30m with
    /// --cilium-values]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<humantime::Duration>,
    /// Whether each cluster may read the flows of the other, for `clusterctl observe` and Hubble [default: unchanged, at
    /// first false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    share_flows: Option<bool>,
    /// Whether the traffic between the clusters is encrypted. A switch breaks no connection [default: unchanged, at first on]
    #[arg(long, value_name = "MODE")]
    encryption: Option<Encryption>,
    /// Check that the clusters can be connected, without changes
    #[arg(long)]
    dry_run: bool,
    /// Replace the old connection to a rebuilt cluster without asking
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    contexts: Contexts,
    #[command(flatten)]
    cilium: CiliumOptions,
}

const EXAMPLES: &str = "\
Examples:
  # Check names, IDs and address ranges, without changes
  clusterctl connect a b --dry-run

  # Connect each of three clusters to the two others
  clusterctl connect a b c

  # Save the CPU time for encryption, in a private network
  clusterctl connect a b --encryption off

  # Connect a cluster that is not in the configuration
  clusterctl connect a unix:///run/landbridge/b.sock";

impl Connect {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let all = self
            .contexts
            .find_all(&[std::slice::from_ref(&self.near), &self.far].concat())?;
        let Self {
            share_flows,
            encryption,
            dry_run,
            ..
        } = self;
        runtime()?.block_on(async {
            // All have to respond before any is changed.
            let sides = try_join_all(
                all.into_iter()
                    .map(|context| Side::open_any(context, &self.cilium)),
            )
            .await?;
            let timeout = self.timeout.map_or_else(
                || sides.iter().map(Side::timeout).fold(TIMEOUT, Duration::max),
                Into::into,
            );
            let options = Options {
                timeout,
                share_flows,
                encryption,
                dry_run,
                consent: if self.yes {
                    Consent::Given
                } else {
                    Consent::Ask
                },
                progress: Progress::Steps,
            };
            if let [near, far] = &sides[..] {
                return connect(near.clone(), far.clone(), options).await;
            }
            let pairs = sides
                .iter()
                .enumerate()
                .flat_map(|(at, near)| sides[at + 1..].iter().map(move |far| (near, far, options)));
            connect_all(pairs.collect()).await
        })
    }
}

/// Connects pairs of clusters at the same time, after all have passed the preflight. A pair that fails does not stop the others.
async fn connect_all(pairs: Vec<(&Side, &Side, Options)>) -> anyhow::Result<()> {
    preflight::check_neighbours(
        pairs
            .iter()
            .map(|(near, far, _)| [&near.description, &far.description]),
    )?;
    let run = async |dry_run: bool| {
        let outcomes = stream::iter(&pairs).map(async |&(near, far, options)| {
            let progress = if dry_run == options.dry_run {
                options.progress.min(Progress::Result)
            } else {
                Progress::Nothing
            };
            let outcome = connect(
                near.clone(),
                far.clone(),
                Options {
                    dry_run,
                    progress,
                    ..options
                },
            )
            .await;
            outcome
                .inspect_err(|error| eprintln!("{} {near} - {far}: {error:#}", Mark::Bad))
                .is_ok()
        });
        outcomes
            .buffer_unordered(PAIRS_AT_ONCE)
            .filter(|is_ok| ready(!is_ok))
            .count()
            .await
    };
    let (all, refused) = (pairs.len(), run(true).await);
    ensure!(
        refused == 0,
        "{refused} of {all} pairs cannot be connected; nothing was changed"
    );
    if pairs.iter().all(|(.., options)| options.dry_run) {
        return Ok(());
    }
    // Otherwise the pairs that wait would begin after an interruption.
    let (mut signals, mut running) = (Signals::new()?, pin!(run(false)));
    let failed = tokio::select! {
        failed = &mut running => failed,
        () = signals.next() => {
            for (near, ..) in &pairs {
                near.shared.is_interrupted.set(true);
            }
            running.await
        }
    };
    let others = if failed < all {
        "; the others are connected"
    } else {
        ""
    };
    ensure!(failed == 0, "{failed} of {all} pairs have failed{others}");
    Ok(())
}

/// Settings of `clusterctl join`.
pub(crate) struct JoinOptions {
    pub(crate) timeout: Duration,
    pub(crate) encryption: Encryption,
    pub(crate) dry_run: bool,
}

/// Connects a cluster to the one that has created an invite.
pub(crate) async fn join(
    context: ClusterContext,
    token: &str,
    JoinOptions {
        timeout,
        encryption,
        dry_run,
    }: JoinOptions,
) -> anyhow::Result<()> {
    let own = Cluster::open(context).await?;
    let near = Side::describe(Api::Admin(own.clone().into())).await?;
    let inviting = Invited::new(&own, &near.description.name, token)?;
    let far = Side::describe(Api::Invited(Box::new(inviting))).await?;
    // The inviting cluster chooses its name. With that of a peer, it would get a certificate with the rights of the peer.
    if near.description.peers.contains(&far.description.name) {
        bail!(
            "cluster {near} has the peer {far} already, and an invite cannot change it: use `clusterctl disconnect` first"
        );
    }
    // The invite ends with the confirmation of the other cluster, which comes last.
    connect(
        near,
        far,
        Options {
            timeout,
            share_flows: None,
            encryption: Some(encryption),
            dry_run,
            consent: Consent::Impossible,
            progress: Progress::Steps,
        },
    )
    .await
}

pub(crate) fn parse_timeout(text: &str) -> Result<humantime::Duration, String> {
    let timeout: humantime::Duration = text.parse().map_err(|error| format!("{error}"))?;
    if *timeout <= MAX_TIMEOUT {
        Ok(timeout)
    } else {
        Err(format!(
            "the maximum is {}",
            humantime::format_duration(MAX_TIMEOUT)
        ))
    }
}

#[derive(Clone, Copy)]
struct Options {
    timeout: Duration,
    share_flows: Option<bool>,
    /// `None` leaves connected clusters as they are.
    encryption: Option<Encryption>,
    dry_run: bool,
    consent: Consent,
    progress: Progress,
}

/// What is printed about a pair of clusters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Nothing,
    Result,
    Steps,
}

impl Progress {
    fn step(self, text: impl fmt::Display) -> anyhow::Result<()> {
        if self == Self::Steps {
            print_line(text)
        } else {
            Ok(())
        }
    }

    fn success(self, text: fmt::Arguments<'_>) -> anyhow::Result<()> {
        self.step(format_args!(
            "  {} {}",
            Mark::Good,
            escaped(&text.to_string())
        ))
    }

    fn result(self, text: fmt::Arguments<'_>) -> anyhow::Result<()> {
        if self >= Self::Result {
            print_line(text)
        } else {
            Ok(())
        }
    }
}

#[derive(Default)]
struct PeerChange {
    certificate: String,
    confirm_within: Duration,
    encrypt: bool,
}

/// One of the two clusters.
#[derive(Clone)]
struct Side {
    api: Api,
    shared: Rc<Shared>,
    description: DescribeClusterResponse,
    /// How far the cluster's clock is ahead of this machine's.
    clock_ahead_micros: i64,
    /// Set before the confirmation is sent. If that call fails, the cluster may have confirmed or not.
    confirming: bool,
}

/// What all pairs with one cluster have in common.
#[derive(Default)]
struct Shared {
    /// The last status, and when it was asked for.
    status: Mutex<Option<(Instant, Rc<GetStatusResponse>)>>,
    is_interrupted: Cell<bool>,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&escaped(&self.description.name))
    }
}

async fn connect(mut near: Side, mut far: Side, mut options: Options) -> anyhow::Result<()> {
    let (start, progress) = (Instant::now(), options.progress);
    ensure!(!near.shared.is_interrupted.get(), "interrupted");
    progress.step("Preflight")?;
    let are_peers = preflight::check(&near.description, &far.description)?;
    let has_cilium = near.is_cilium() || far.is_cilium();
    if has_cilium {
        preflight::check_cilium(
            near.is_cilium() && far.is_cilium(),
            options.encryption,
            options.share_flows,
        )?;
    }

    let at_near = near.add_peer(&far.description, None).await?;
    let at_far = far.add_peer(&near.description, None).await?;
    let outdated_reason =
        outdated::reason(&near, &far, &at_near).or_else(|| outdated::reason(&far, &near, &at_far));
    let is_connected = are_peers && outdated_reason.is_none();

    if !is_connected && !has_cilium {
        options.encryption.get_or_insert(Encryption::On);
    }
    preflight::check_encryption([&near.description, &far.description], options.encryption)?;
    preflight::check_flows([&near.description, &far.description], options.share_flows)?;

    let of_far = at_near.node_cidrs;
    let of_near = at_far.node_cidrs;
    let (a, b) = (&near.description, &far.description);
    progress.success(format_args!(
        "clusters {near} (ID {}) and {far} (ID {}), in a mesh of up to {} clusters",
        a.id, b.id, a.max_clusters
    ))?;
    progress.success(format_args!(
        "pod CIDRs do not overlap: {} and {}",
        a.pod_cidrs.join(", "),
        b.pod_cidrs.join(", ")
    ))?;
    if has_cilium {
        let (own, other, cidrs) = if far.is_cilium() {
            (&near, &far, &of_far)
        } else {
            (&far, &near, &of_near)
        };
        progress.success(format_args!(
            "{other} runs Cilium with settings that fit, and may have nodes in {}",
            listed(cidrs)
        ))?;
        agree_to_cilium(own, other, options, is_connected)?;
    } else {
        progress.success(format_args!(
            "{near} may have nodes in {}, and {far} in {}",
            listed(&of_near),
            listed(&of_far)
        ))?;
        let skew = near.clock_ahead_micros.abs_diff(far.clock_ahead_micros);
        progress.success(format_args!("clocks differ by {}", millis(skew)))?;
    }
    if let Some(reason) = &outdated_reason {
        outdated::confirm(reason, options)?;
    }
    if options.dry_run {
        return progress.result(format_args!(
            "clusters {near} and {far} can be connected; nothing was changed"
        ));
    }

    if outdated_reason.is_some() {
        disconnect(&near, &far).await?;
        progress.success(format_args!("removed the old connection"))?;
    }
    if is_connected && !has_cilium {
        encryption::switch([&near, &far], options).await?;
    }
    let mut signals = Signals::new()?;
    let outcome = tokio::select! {
        outcome = change_both(&mut near, &mut far, options, is_connected) => outcome,
        () = signals.next() => Err(anyhow!("interrupted")),
    };
    if let Err(error) = outcome {
        if is_connected {
            return Err(
                error.context("the clusters stay connected, but not everything was renewed")
            );
        }
        undo(&mut near, &mut far, outdated_reason.is_some()).await;
        return Err(error);
    }
    progress.result(format_args!(
        "connected {near} and {far} in {:.1} s",
        start.elapsed().as_secs_f64()
    ))
}

/// Shows what would change in a Cilium cluster, and asks whether plain traffic is acceptable.
fn agree_to_cilium(
    own: &Side,
    other: &Side,
    options: Options,
    is_connected: bool,
) -> anyhow::Result<()> {
    options.progress.step(format_args!("In cluster {other}"))?;
    for change in other
        .api
        .cilium()
        .into_iter()
        .flat_map(|cilium| cilium.changes(&own.description.name))
    {
        options
            .progress
            .step(format_args!("  - {}", escaped(&change)))?;
    }
    let urls = escaped(&own.description.store_endpoints.join(", "));
    options.progress.step(format_args!(
        "  - it reads the store of {own} at {urls}; if that moves, connect again"
    ))?;
    let plain = format!("the traffic between {own} and {other} will not be encrypted");
    options
        .progress
        .step(format_args!("  {} {plain}", Mark::Warning))?;
    let is_alone = options.progress == Progress::Steps;
    if options.encryption.is_some() || is_connected || options.dry_run && is_alone {
        return Ok(());
    }
    let answer = if is_alone {
        ask("Connect them?")?
    } else {
        None
    };
    ensure!(
        answer == Some(true),
        "nothing was changed, because {plain}; --encryption off accepts that"
    );
    Ok(())
}

/// All steps that change something. If one fails, the caller undoes them.
async fn change_both(
    near: &mut Side,
    far: &mut Side,
    Options {
        timeout,
        share_flows,
        encryption,
        progress,
        ..
    }: Options,
    is_connected: bool,
) -> anyhow::Result<()> {
    progress.step("Certificates")?;
    let for_near = near.certificate_from(far).await?;
    let for_far = far.certificate_from(near).await?;
    let has_cilium = near.is_cilium() || far.is_cilium();
    let keys = if has_cilium {
        ""
    } else {
        "; private keys stay in their cluster"
    };
    progress.success(format_args!(
        "{near} and {far} signed certificates for each other{keys}"
    ))?;

    if !is_connected {
        wait_until_old_reports_are_gone(near, far, Deadline::now() + timeout).await?;
    }
    progress.step("Peers")?;
    let confirm_within = timeout + CONFIRM_MARGIN;
    let change = |certificate| {
        Some(PeerChange {
            certificate,
            confirm_within,
            encrypt: encryption == Some(Encryption::On),
        })
    };
    let (a, b) = (near.description.clone(), far.description.clone());
    let revision_near = near.add_peer(&b, change(for_near)).await?.revision;
    let revision_far = far.add_peer(&a, change(for_far)).await?.revision;
    let at = |revision| {
        if revision == 0 {
            String::new()
        } else {
            format!(" (revision {revision})")
        }
    };
    progress.success(format_args!(
        "{near} has the peer {far}{}, {far} has the peer {near}{}",
        at(revision_near),
        at(revision_far)
    ))?;

    progress.step("Verify")?;
    let proof = wait_until_verified(near, far, Deadline::now() + timeout).await?;
    progress.success(format_args!(
        "all nodes have the records of the other cluster: {}",
        proof.records
    ))?;
    progress.success(format_args!(
        "all {} paths between nodes work: {}",
        proof.paths, proof.round_trips
    ))?;
    if proof.wireguard.is_empty() {
        progress.step("  - the traffic is not encrypted")?;
    } else {
        progress.success(format_args!(
            "the traffic is encrypted with WireGuard ({})",
            proof.wireguard.join(" and ")
        ))?;
    }
    if !proof.missing_nodes.is_empty() {
        let nodes = escaped(&proof.missing_nodes.join(", "));
        progress.step(format_args!(
            "  - left out, because their agents do not report: {nodes}"
        ))?;
    }
    near.confirm(&b.name, share_flows).await?;
    far.confirm(&a.name, share_flows).await
}

/// Waits until no node reports an earlier connection of the two clusters, which would look like this one.
async fn wait_until_old_reports_are_gone(
    near: &Side,
    far: &Side,
    deadline: Deadline,
) -> anyhow::Result<()> {
    loop {
        let (at_near, at_far) = tokio::try_join!(near.status(), far.status())?;
        let nodes = verify::nodes_with_old_reports([&at_near, &at_far]);
        if nodes.is_empty() {
            return Ok(());
        }
        if Deadline::now() >= deadline {
            bail!(
                "nodes still report an earlier connection of {near} and {far}: {}; read the logs of their agents, then run \
                 `clusterctl connect` again",
                nodes.join(", ")
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_verified(
    near: &Side,
    far: &Side,
    deadline: Deadline,
) -> anyhow::Result<verify::Proof> {
    let verified = match (near.is_cilium(), far.is_cilium()) {
        (true, _) => wait_for([far, near], deadline, verify::verify_from_first).await,
        (_, true) => wait_for([near, far], deadline, verify::verify_from_first).await,
        _ => wait_for([near, far], deadline, verify::verify).await,
    };
    verified.map_err(|missing| {
        let advice = if near.is_cilium() || far.is_cilium() {
            // As its kvstoremesh 1.20.5 logs.
            "; Cilium replies only when it has read the store: see `cilium clustermesh status`. It takes a peer back three \
             minutes after its removal at the earliest"
        } else {
            ""
        };
        anyhow!("timed out connecting {near} and {far}: {}{advice}", verify::with_advice(&missing))
    })
}

/// Waits until `check` accepts the status of both clusters. Returns its last error at the deadline.
async fn wait_for<T>(
    [near, far]: [&Side; 2],
    deadline: Deadline,
    check: impl Fn([&GetStatusResponse; 2]) -> Result<T, Vec<String>>,
) -> Result<T, Vec<String>> {
    loop {
        let verified = match tokio::try_join!(near.status(), far.status()) {
            Ok((at_near, at_far)) => check([&at_near, &at_far]),
            // One slow response is no reason to undo everything.
            Err(error) => Err(vec![format!("{error:#}")]),
        };
        if verified.is_ok() || Deadline::now() >= deadline {
            return verified;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn disconnect(near: &Side, far: &Side) -> anyhow::Result<()> {
    for (own, peer) in [(near, far), (far, near)] {
        let removed = own
            .api
            .remove_peer(RemovePeerRequest {
                peer: peer.description.name.clone(),
            })
            .await;
        removed
            .map_err(|status| own.api.error(&status))
            .with_context(|| format!("cannot disconnect {near} and {far}"))?;
    }
    Ok(())
}

/// Removes the new peers. A cluster that does not respond now removes its peer later, because it is not
/// confirmed.
async fn undo(near: &mut Side, far: &mut Side, had_old_connection: bool) {
    let names = (near.description.name.clone(), far.description.name.clone());
    for (side, peer) in [(near, names.1), (far, names.0)] {
        let shown = escaped(&peer);
        match side.undo_add_peer(&peer).await {
            Ok(true) if had_old_connection => eprintln!("cluster {side} has no peer {shown} now"),
            Ok(true) => eprintln!("cluster {side} is unchanged"),
            Ok(false) => {
                eprintln!(
                    "cluster {side} keeps its peer {shown}, which another user connected meanwhile"
                );
            }
            Err(error) if side.confirming || side.is_cilium() => eprintln!(
                "cluster {side} does not respond and may keep its peer {shown}: run `clusterctl disconnect` for both \
                 clusters when it responds again ({error:#})"
            ),
            Err(error) => {
                eprintln!(
                    "cluster {side} does not respond, and will remove its peer {shown} later ({error:#})"
                );
            }
        }
    }
}

impl Side {
    async fn open(context: ClusterContext) -> anyhow::Result<Self> {
        Self::describe(Api::Admin(Cluster::open(context).await?.into())).await
    }

    /// Like [`Side::open`], but the cluster may run Cilium.
    async fn open_any(context: ClusterContext, options: &CiliumOptions) -> anyhow::Result<Self> {
        Self::describe(match Cluster::open(context.clone()).await {
            Ok(cluster) => Api::Admin(cluster.into()),
            Err(error) => Api::Cilium(Cilium::find(context, options, error).await?.into()),
        })
        .await
    }

    fn is_cilium(&self) -> bool {
        self.api.cilium().is_some()
    }

    /// How long the cluster may need to follow a new peer.
    fn timeout(&self) -> Duration {
        self.api.cilium().map_or(TIMEOUT, |cilium| {
            if cilium.writes_values() {
                MAX_TIMEOUT
            } else {
                CILIUM_TIMEOUT
            }
        })
    }

    async fn describe(api: Api) -> anyhow::Result<Self> {
        // The first call through the Kubernetes API is slow, which would look like a difference of clocks.
        let first = api.describe_cluster(DescribeClusterRequest {}).await;
        first.map_err(|status| api.error(&status))?;
        let sent = now_micros();
        let response = api.describe_cluster(DescribeClusterRequest {}).await;
        let description = response.map_err(|status| api.error(&status))?;
        // The cluster read its clock about halfway through the call.
        let now = i64::midpoint(sent, now_micros());
        Ok(Self {
            api,
            shared: Rc::default(),
            clock_ahead_micros: description.clock_micros.saturating_sub(now),
            description,
            confirming: false,
        })
    }

    /// Creates a key in this cluster, and lets the other one sign the certificate.
    async fn certificate_from(&mut self, signer: &mut Self) -> anyhow::Result<String> {
        let request = RequestCertificateRequest {
            peer: signer.description.name.clone(),
        };
        let request = self.api.request_certificate(request).await;
        let certificate_request = request.map_err(|status| self.api.error(&status))?;
        let request = SignCertificateRequest {
            peer: self.description.name.clone(),
            certificate_request: certificate_request.certificate_request,
            is_lasting: self.is_cilium(),
        };
        let signed = signer.api.sign_certificate(request).await;
        Ok(signed
            .map_err(|status| signer.api.error(&status))?
            .certificate)
    }

    /// Adds a peer. Without a change, only checks that this is possible.
    async fn add_peer(
        &self,
        peer: &DescribeClusterResponse,
        change: Option<PeerChange>,
    ) -> anyhow::Result<AddPeerResponse> {
        let dry_run = change.is_none();
        let PeerChange {
            certificate,
            confirm_within,
            encrypt,
        } = change.unwrap_or_default();
        let request = AddPeerRequest {
            peer: Some(peer.clone()),
            certificate,
            confirm_within_seconds: confirm_within
                .as_secs()
                .try_into()
                .context("the timeout is too long")?,
            dry_run,
            encrypt,
            may_replace: dry_run,
        };
        let added = self.api.add_peer(request).await;
        added.map_err(|status| self.api.error(&status))
    }

    /// Returns a status that is newer than this call. Pairs that ask at the same time get the same one.
    async fn status(&self) -> anyhow::Result<Rc<GetStatusResponse>> {
        let (called, mut last) = (Instant::now(), self.shared.status.lock().await);
        if let Some((_, status)) = last.as_ref().filter(|(asked, _)| *asked >= called) {
            return Ok(Rc::clone(status));
        }
        let (asked, request) = (
            Instant::now(),
            GetStatusRequest {
                without_paths: false,
                without_services: true,
            },
        );
        let status = Rc::new(
            self.api
                .get_status(request)
                .await
                .map_err(|status| self.api.error(&status))?,
        );
        *last = Some((asked, Rc::clone(&status)));
        Ok(status)
    }

    async fn confirm(&mut self, peer: &str, allow_flows: Option<bool>) -> anyhow::Result<()> {
        self.confirming = true;
        let request = ConfirmPeerRequest {
            peer: peer.to_owned(),
            allow_flows,
        };
        let confirmed = self.api.confirm_peer(request).await;
        confirmed
            .map(drop)
            .map_err(|status| self.api.error(&status))
    }

    /// Removes `peer`. Returns false and changes nothing if another user has connected it.
    async fn undo_add_peer(&mut self, peer: &str) -> anyhow::Result<bool> {
        let is_confirmed = self
            .status()
            .await?
            .peers
            .iter()
            .any(|known| known.name == peer && known.confirmed);
        if is_confirmed && !self.confirming {
            return Ok(false);
        }
        let removed = self
            .api
            .remove_peer(RemovePeerRequest {
                peer: peer.to_owned(),
            })
            .await;
        removed
            .map(|_| true)
            .map_err(|status| self.api.error(&status))
    }
}

fn millis(micros: u64) -> String {
    format!("{}.{} ms", micros / 1_000, micros % 1_000 / 100)
}

/// Microseconds since 1970, by this machine's clock.
fn now_micros() -> i64 {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(now.as_micros()).unwrap_or(i64::MAX)
}
