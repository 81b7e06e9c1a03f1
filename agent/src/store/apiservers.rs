//! Keeps the store client's endpoints up to date when Kubernetes moves apiservers between nodes.
//!
//! The store's member list reflects changes immediately. If all members that this agent knows are
//! gone, the apiservers file lists their replacements. The file is a `ConfigMap`, which the kubelet
//! updates within about a minute.

use std::collections::BTreeSet;
use std::fs;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use landbridge_kvstore_client::KvClient;
use tokio::time::sleep;
use tracing::warn;

/// The port on which apiservers serve the store on Kubernetes.
pub(crate) const STORE_PORT: u16 = 2479;
/// The port on which apiservers issue client certificates on Kubernetes.
pub(crate) const CERTIFICATE_PORT: u16 = 2390;
/// How often the list of store endpoints is refreshed. Kubernetes takes longer than this to replace
/// two apiservers, so the list keeps up with a rolling update.
const INTERVAL: Duration = Duration::from_secs(10);

/// Reads the whitespace-separated store URLs from the file given by `--apiservers-file`.
///
/// # Errors
/// If the file cannot be read.
pub(crate) fn read(file: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("--apiservers-file: cannot read {}", file.display()))?;
    Ok(text.split_whitespace().map(str::to_owned).collect())
}

/// Periodically sets the store client's endpoints to the URLs in `file` plus the store's current
/// members. If `file` is `None`, the endpoints never change.
pub(crate) async fn follow(file: Option<&Path>, store: &KvClient) -> ! {
    let file = if let Some(file) = file {
        file
    } else {
        pending().await
    };

    let mut members = BTreeSet::new();
    loop {
        members = store.member_urls().await.unwrap_or(members);
        if let Err(error) =
            read(file).and_then(|listed| Ok(store.set_endpoints(&(&listed | &members))?))
        {
            warn!(
                error = format!("{error:#}"),
                "cannot update the store endpoints"
            );
        }
        sleep(INTERVAL).await;
    }
}

/// Returns the URLs of the apiservers' certificate service, derived from the store endpoints.
pub(crate) fn certificate_urls(store: &KvClient) -> Vec<String> {
    store
        .endpoints()
        .iter()
        .filter_map(|url| Some(format!("{}:{CERTIFICATE_PORT}", url.rsplit_once(':')?.0)))
        .collect()
}
