//! Creates clients of the Kubernetes API.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use tokio::net::lookup_host;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout for responses. It exceeds the 290 s after which the API server ends a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(295);

/// Creates a client with the settings of `kubeconfig`, or with the service account of this pod.
///
/// # Errors
/// If the settings are missing or invalid. No connection is made yet.
pub async fn connect(kubeconfig: Option<&Path>) -> anyhow::Result<Client> {
    Client::try_from(config(kubeconfig).await?).context("cannot create a Kubernetes API client")
}

/// Resolves the addresses of the Kubernetes API server. Returns an empty set if the lookup fails or
/// times out.
pub async fn addresses(kubeconfig: Option<&Path>) -> BTreeSet<SocketAddr> {
    let resolve = async {
        let url = config(kubeconfig).await.ok()?.cluster_url;
        let host = format!("{}:{}", url.host()?, url.port_u16().unwrap_or(443));
        Some(lookup_host(host).await.ok()?.collect())
    };
    timeout(CONNECT_TIMEOUT, resolve)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}

async fn config(kubeconfig: Option<&Path>) -> anyhow::Result<Config> {
    let mut config = if let Some(path) = kubeconfig {
        let context = || format!("--kubeconfig: cannot use {}", path.display());
        let kubeconfig = Kubeconfig::read_from(path).with_context(context)?;
        Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .with_context(context)?
    } else {
        Config::incluster().context(
            "this process has no service account of a Kubernetes cluster; set --kubeconfig, or --manifests for a \
             cluster without Kubernetes",
        )?
    };
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    Ok(config)
}
