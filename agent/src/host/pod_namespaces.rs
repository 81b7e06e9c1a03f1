//! Finds the pods that redirect their own connections with iptables or nftables, as the sidecars of a service mesh do.
//!
//! Redirect rules need to see the service IP, so socket-level load balancing must not translate the
//! connections of these pods. The namespaces are polled, because a socket that waited for
//! notifications would keep the namespace of a deleted pod alive.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use landbridge_bpf_loader::namespace_cookie;
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, Hook, InetHookNumber, NfTablesMessage,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use rtnetlink::packet_core::NLM_F_DUMP;
use rustix::net::netlink::NETFILTER;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use crate::host::netlink::blocking::BlockingSocket;
use crate::host::network_namespace;

/// How long a new pod is checked more frequently for redirect rules. An init container or another
/// CNI plugin adds such rules early, and the agent should find them before the application starts.
const STARTUP_TIME: Duration = Duration::from_mins(1);
const STARTUP_INTERVAL: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of nftables chains to inspect per pod. A pod with more chains is assumed to
/// redirect its connections, so that it cannot keep the agent busy.
const MAX_CHAINS: usize = 256;

/// The path of each pod's network namespace, by the index of the pod's interface.
pub(crate) type NamespacePaths = BTreeMap<u32, PathBuf>;

/// The result of inspecting each pod's network namespace, keyed by the pod's interface index.
pub(crate) type PodNamespaces = BTreeMap<u32, PodNamespace>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PodNamespace {
    /// The kernel's cookie for the network namespace, by which BPF socket programs identify it.
    pub(crate) cookie: u64,
    pub(crate) redirects_connections: bool,
}

/// Decides when each pod's network namespace is inspected.
struct CheckSchedule {
    /// When the namespaces of all pods are inspected next.
    next_full_check: Instant,
    /// When the frequent checks of each new pod end, keyed by the pod's interface index.
    startup_ends: BTreeMap<u32, Instant>,
}

impl CheckSchedule {
    /// Creates a schedule that inspects all pod network namespaces immediately. The `existing_pods`
    /// predate this agent process, so they do not get the frequent checks of new pods.
    fn new(now: Instant, existing_pods: &NamespacePaths) -> Self {
        Self {
            next_full_check: now,
            startup_ends: existing_pods
                .keys()
                .map(|interface| (*interface, now))
                .collect(),
        }
    }

    /// Reduces `pods` from all current pods to the pods that must be inspected now. Returns the
    /// time of the next check.
    fn retain_due(&mut self, now: Instant, pods: &mut NamespacePaths) -> Instant {
        self.startup_ends
            .retain(|interface, _| pods.contains_key(interface));

        let is_full_check = now >= self.next_full_check;
        if is_full_check {
            self.next_full_check = now + INTERVAL;
        }

        let mut next_check = self.next_full_check;
        pods.retain(|interface, _| {
            let startup_end = self
                .startup_ends
                .entry(*interface)
                .or_insert(now + STARTUP_TIME);
            let is_starting = now < *startup_end;
            if is_starting {
                next_check = now + STARTUP_INTERVAL;
            }
            is_starting || is_full_check
        });
        next_check
    }
}

/// Periodically checks the pod network namespaces at `paths` for redirect rules, and publishes
/// changed findings to `results`. Runs until the future is dropped.
///
/// # Errors
/// If the runtime shuts down.
pub(crate) async fn follow(
    mut paths: watch::Receiver<NamespacePaths>,
    results: watch::Sender<Option<PodNamespaces>>,
) -> anyhow::Result<()> {
    let mut namespaces = PodNamespaces::new();
    let mut schedule = CheckSchedule::new(Instant::now(), &paths.borrow());

    loop {
        let now = Instant::now();
        let mut pods = paths.borrow_and_update().clone();
        namespaces.retain(|interface, _| pods.contains_key(interface));
        let next_check = schedule.retain_due(now, &mut pods);

        for (interface, namespace) in spawn_blocking(move || inspect_all(&pods)).await? {
            let previous_state = namespaces.insert(interface, namespace);
            if namespace.redirects_connections && previous_state != Some(namespace) {
                info!(
                    interface,
                    "the pod redirects its own connections, so socket load balancing is disabled for it"
                );
            }
        }
        results.send_if_modified(|published| {
            published.replace(namespaces.clone()).as_ref() != Some(&namespaces)
        });

        tokio::select! {
            Ok(()) = paths.changed() => {}
            () = sleep_until(next_check) => {}
        }
    }
}

/// Inspects the network namespaces at `paths`, and skips namespaces that cannot be entered.
fn inspect_all(paths: &NamespacePaths) -> PodNamespaces {
    let inspect_each = || {
        let mut namespaces = PodNamespaces::new();
        for (interface, path) in paths {
            match inspect(path) {
                Ok(namespace) => drop(namespaces.insert(*interface, namespace)),
                Err(error) => debug!(?path, %error, "network namespace not inspected"),
            }
        }
        namespaces
    };

    // Use a temporary thread, because inspecting a pod leaves the calling thread in the pod's
    // network namespace.
    thread::scope(|scope| scope.spawn(inspect_each).join()).unwrap_or_default()
}

fn inspect(path: &Path) -> io::Result<PodNamespace> {
    network_namespace::enter(path)?;

    // Listing chains fails if the kernel has no nftables, so an error counts as no redirection.
    let redirects_connections = has_legacy_table() || has_redirecting_chain().unwrap_or(false);
    Ok(PodNamespace {
        cookie: namespace_cookie()?,
        redirects_connections,
    })
}

/// Whether the current network namespace has an iptables-legacy `nat` or `mangle` table, which can
/// redirect connections. The kernel creates these tables only when they are first used.
fn has_legacy_table() -> bool {
    ["ip_tables_names", "ip6_tables_names"].iter().any(|file| {
        let tables =
            fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
        tables
            .lines()
            .any(|table| matches!(table, "nat" | "mangle"))
    })
}

/// Whether nftables or iptables-nft has a chain that can translate or reroute the packets of local sockets.
fn has_redirecting_chain() -> io::Result<bool> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let all_chains = NfTablesMessage::GetChain(ChainMessage {
        attributes: Vec::new(),
    });
    let request = NetfilterMessage::new(header, all_chains);

    let mut chains = 0;
    let mut may_redirect = false;
    BlockingSocket::open(Some(NETFILTER))?.request(
        request,
        NLM_F_DUMP,
        |reply: NetfilterMessage| {
            if let NetfilterMessageInner::NfTables(NfTablesMessage::NewChain(chain)) = reply.inner {
                chains += 1;
                may_redirect = chains > MAX_CHAINS || can_redirect(&chain);
            }
            !may_redirect
        },
    )?;
    Ok(may_redirect)
}

fn can_redirect(chain: &ChainMessage) -> bool {
    let output = Hook::Number(InetHookNumber::LocalOut.into());
    let mut is_at_output = false;
    let mut changes_packets = false;

    for attribute in &chain.attributes {
        match attribute {
            ChainAttribute::Hook(hook) => is_at_output = hook.contains(&output),
            ChainAttribute::Type(kind) => changes_packets = kind == "nat" || kind == "route",
            _ => {}
        }
    }
    is_at_output && changes_packets
}
