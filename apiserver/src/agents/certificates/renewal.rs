//! Renews the certificates of agents that run without Kubernetes. Such an agent puts a certificate
//! request into the status report that it writes to the store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_schema::{LandbridgeRecord, NodeReport, ObjectName, agent_certificate_key};
use landbridge_pki::{ADMIN_VALIDITY, Certificate, Pki};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use crate::store::LocalRecords;
use crate::store::revocation;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long a renewed certificate stays in the store for the agent to fetch.
const ANSWER_TTL: Duration = Duration::from_hours(1);
/// Maximum number of different keys for which one agent can get certificates. An agent keeps its
/// key unless it is reinstalled.
const MAX_KEYS: usize = 16;

/// Periodically signs the agents' pending certificate requests while this apiserver replica is
/// elected to publish to the store. Runs until the future is dropped.
pub(crate) async fn renew_agent_certificates(
    pki: Arc<Pki>,
    store: KvClient,
    records: LocalRecords,
    is_publisher: watch::Receiver<bool>,
) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Remember the nodes whose renewal is failing, so that each failure is only logged once.
    let mut failing_nodes = BTreeSet::new();

    loop {
        ticks.tick().await;
        let Some(nodes) = records.nodes.borrow().clone() else {
            continue;
        };
        if !*is_publisher.borrow() {
            continue;
        }

        for node in nodes.records.keys() {
            match answer(&pki, &store, node, SystemTime::now()).await {
                Ok(()) => drop(failing_nodes.remove(node)),
                Err(error) if failing_nodes.insert(node.clone()) => {
                    warn!(%node, error = format!("{error:#}"), "cannot renew the certificate of an agent, retrying");
                }
                Err(_) => {}
            }
        }
    }
}

/// Signs the certificate request in the status report of `node`, if there is such a request, and
/// writes the certificate to the store for the agent to fetch.
async fn answer(
    pki: &Pki,
    store: &KvClient,
    node: &ObjectName,
    now: SystemTime,
) -> anyhow::Result<()> {
    let Some(report) = store.get(&NodeReport::key(node).to_string()).await? else {
        return Ok(());
    };
    let request = NodeReport::decode(&report.key, &report.value)?
        .credentials
        .certificate_request;
    if request.is_empty() {
        return Ok(());
    }

    // Do not sign again if the store already holds a current certificate for this request.
    let key = agent_certificate_key(node).to_string();
    if let Some(signed) = store.get(&key).await? {
        let signed = Certificate::from_pem(std::str::from_utf8(&signed.value)?)?;
        if signed.answers(&request)? && pki.is_current(&signed, now) {
            return Ok(());
        }
    }

    // Use a long validity: the agent may be off for months, and has no other way to get a certificate.
    let certificate = pki.sign_agent_request(node, &request, ADMIN_VALIDITY, now)?;

    // Someone who has stolen the agent's key can request a certificate for a different key. Record
    // every key, so that a revocation covers them all.
    let client_key = Certificate::from_pem(&certificate)?.client_key();
    ensure!(
        revocation::add_issued_within(store, &client_key, MAX_KEYS).await?,
        "it has had {MAX_KEYS} keys: revoke its certificate, and issue a new one"
    );

    let lease = store.keep_lease(ANSWER_TTL).await?;
    store.put(&key, certificate, Some(lease.id())).await?;
    info!(%node, "renewed the certificate of an agent");
    Ok(())
}
