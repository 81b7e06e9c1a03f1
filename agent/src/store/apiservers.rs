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

/// Ports of apiservers on Kubernetes.
pub(crate) const STORE_PORT: u16 = 2479;
pub(crate) const CERTIFICATE_PORT: u16 = 2390;
/// How often the endpoints are refreshed. It takes longer than this to replace two apiservers.
const INTERVAL: Duration = Duration::from_secs(10);

/// Returns the URLs in the file.
///
/// # Errors
/// If the file cannot be read.
pub(crate) fn read(file: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("--apiservers-file: cannot read {}", file.display()))?;
    Ok(text.split_whitespace().map(str::to_owned).collect())
}

/// Keeps the endpoints of the client current. Without a file, they are fixed.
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
            warn!(error = format!("{error:#}"), "cannot follow the apiservers");
        }
        sleep(INTERVAL).await;
    }
}

/// Returns where the apiservers of a store issue certificates.
pub(crate) fn certificate_urls(store: &KvClient) -> Vec<String> {
    store
        .endpoints()
        .iter()
        .filter_map(|url| Some(format!("{}:{CERTIFICATE_PORT}", url.rsplit_once(':')?.0)))
        .collect()
}
