//! The connection to the store of the cluster: the records that the agent reads and writes, and its certificates.

pub(crate) mod apiservers;
pub(crate) mod certificate;
pub(crate) mod direct_peers;
pub(crate) mod feeds;
pub(crate) mod journal;
mod node_epochs;
mod node_gateways;
mod settings;

use std::sync::Arc;

use futures_util::FutureExt as _;
use landbridge_agent_mesh::PodRecords;
use landbridge_kvstore_schema::RecordSelection;
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;

use self::certificate::{CertificateRenewal, CertificateState};
use self::direct_peers::DirectPeers;
use self::feeds::{CACHE_PREFIX, EVENT_QUEUE_LEN, PREFIXES, StoreEvent};
use self::journal::{Journal, JournalWriter};
pub(crate) use self::settings::{StoreArgs, StoreSettings};
use crate::node::{NodeContext, NodeSettings};

/// Adds the tasks that use the store, and returns the queue that delivers store changes to the
/// reconciler. `has_maps` says whether an earlier agent has left BPF maps.
/// `key_epoch` has the number of the epoch that a key rotation needs from the apiserver.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    settings: &StoreSettings,
    has_maps: bool,
    key_epoch: watch::Receiver<u64>,
) -> mpsc::Receiver<StoreEvent> {
    let store = node.store.clone();
    let file = settings.apiservers_file.clone();
    node.tasks.add("apiservers", async move {
        apiservers::follow(file.as_deref(), &store).await
    });

    let events = start_feeds(node, settings, has_maps);
    start_publishers(node, key_epoch);
    start_certificate_renewal(node, settings);
    certificate::workloads::start(node);

    events
}

/// Starts the tasks that deliver store changes to the reconciler, and returns the final queue.
///
/// Changes pass from one watch per key prefix (`feeds`), through the optional merge with remote
/// stores (`direct_peers`), to the task that saves them for a restart (`journal`). The pipeline is
/// built backwards: each `insert` replaces `queue` with the input of the new stage.
fn start_feeds(
    node: &mut NodeContext<'_>,
    settings: &StoreSettings,
    has_maps: bool,
) -> mpsc::Receiver<StoreEvent> {
    let (mut queue, events) = mpsc::channel(EVENT_QUEUE_LEN);
    let journal = journal(node.settings);
    let journal_writer = JournalWriter::insert(&mut queue, journal.clone());

    let state_dir = &node.settings.state_dir;
    direct_peers::remove_credentials(state_dir);
    if settings.has_direct_peers {
        let peers = DirectPeers::insert(
            &mut queue,
            node.settings.local.clone(),
            state_dir,
            journal.clone(),
        );
        node.report.follow(peers.problems(), |report, problems| {
            report.problems.extend(problems);
        });
        node.tasks.add("direct peers", peers.run());
    }

    node.report
        .follow(journal_writer.problem(), |report, problem| {
            report.problems.extend(problem);
        });
    node.tasks.add("journal", journal_writer.run());

    let mut selection = start_record_selection(node, settings, &journal, has_maps);
    for (number, prefix) in PREFIXES.into_iter().enumerate() {
        let selection = selection.take_if(|_| prefix == CACHE_PREFIX);
        let feed = feeds::run(
            node.store.clone(),
            number,
            selection,
            journal.clone(),
            queue.clone(),
        );
        node.tasks.add("feed", async move {
            feed.await;
            Ok(())
        });
    }

    events
}

/// Sets the records of other clusters that the node reads first. Returns `None` if it always reads all.
fn start_record_selection(
    node: &NodeContext<'_>,
    settings: &StoreSettings,
    journal: &Journal,
    has_maps: bool,
) -> Option<watch::Receiver<Arc<RecordSelection>>> {
    let wanted = &node.plan.record_selection;
    if settings.pod_records == PodRecords::All {
        wanted.send_replace(Arc::new(RecordSelection::everything()));
        return None;
    }

    // Maps that come without a saved selection may depend on any record.
    let first = match block_in_place(|| journal.record_selection()) {
        Some(saved) => saved,
        None if has_maps => RecordSelection::everything(),
        None => RecordSelection::default(),
    };
    wanted.send_replace(Arc::new(first));
    Some(wanted.subscribe())
}

fn journal(settings: &NodeSettings) -> Journal {
    let local = &settings.local;
    let owner = format!("{}/{}/{}", local.cluster, local.id.get(), local.node);

    Journal::new(&settings.socket.with_file_name(""), &owner)
}

/// Adds the tasks that publish this node's Gateways, and that tell other nodes which pod IP
/// withdrawals this node has already seen.
fn start_publishers(node: &mut NodeContext<'_>, key_epoch: watch::Receiver<u64>) {
    let name = &node.settings.local.node;
    let store = &node.store;
    let plan = &node.plan;

    let epochs = node_epochs::publish(
        store.clone(),
        name.clone(),
        plan.epochs.subscribe(),
        key_epoch,
    );
    node.tasks.add("epochs", epochs);

    let lease = node_gateways::keep_lease(store.clone(), name.clone(), plan.gateways.subscribe());
    node.tasks.add("Gateway lease", lease.map(|never| never));

    let gateways = node_gateways::publish(store.clone(), name.clone(), plan.gateways.subscribe());
    node.tasks.add("Gateways", gateways.map(|never| never));
}

/// Keeps the agent's client certificate valid, and reports when it expires.
fn start_certificate_renewal(node: &mut NodeContext<'_>, settings: &StoreSettings) {
    let Some(files) = settings.client.tls.clone() else {
        return;
    };
    let store = node.store.clone();

    let mut certificate = CertificateState::new(files.clone());
    node.report.add(move |report| {
        if let Some((validity, ca)) = certificate.get() {
            report.credentials.certificate = Some(validity);
            report.credentials.used_ca = ca;
        }
    });

    if let Some(source) = settings.certificate_source.clone() {
        node.tasks.add(
            "certificate renewal",
            async move { source.run(store).await },
        );
    } else {
        // The agent has no service account token with which to request a certificate. Instead, it
        // adds a certificate signing request to its node's status report, which the apiserver
        // reads.
        let (renewal, request) = CertificateRenewal::new(store, &node.settings.local.node, files);
        node.report.follow(request, |report, request| {
            report.credentials.certificate_request = request;
        });
        node.tasks
            .add("certificate renewal", async move { renewal.run().await });
    }
}
