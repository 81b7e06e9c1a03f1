//! Creates clients of the Kubernetes API.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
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
        client_config(kubeconfig, None)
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

/// Returns the client settings for a context of a kubeconfig, which defaults to the current context.
///
/// The proxy is the one that kubectl would use. The field `proxy-url` always applies. `HTTPS_PROXY`
/// applies unless `NO_PROXY` exempts the cluster, or the cluster is on loopback, as with kind or k3s.
///
/// # Errors
/// If the context does not exist, or its entries are invalid.
pub async fn client_config(
    kubeconfig: Kubeconfig,
    context: Option<&str>,
) -> Result<Config, KubeconfigError> {
    let context = context.or(kubeconfig.current_context.as_deref());
    let has_proxy_url = context.is_some_and(|context| has_proxy_url(&kubeconfig, context));
    let options = KubeConfigOptions {
        context: context.map(str::to_owned),
        ..KubeConfigOptions::default()
    };

    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    if !has_proxy_url && config.cluster_url.host().is_some_and(is_loopback) {
        config.proxy_url = None;
    }
    Ok(config)
}

/// Whether the kubeconfig itself names a proxy for the cluster of a context.
fn has_proxy_url(kubeconfig: &Kubeconfig, context: &str) -> bool {
    let proxy_url = || {
        let context = kubeconfig
            .contexts
            .iter()
            .find(|entry| entry.name == context)?;
        let cluster_name = &context.context.as_ref()?.cluster;
        let cluster = kubeconfig
            .clusters
            .iter()
            .find(|entry| entry.name == *cluster_name)?;
        cluster.cluster.as_ref()?.proxy_url.as_ref()
    };
    proxy_url().is_some_and(|url| !url.is_empty())
}

/// Whether the host of a URL is this machine. An IPv6 address is in brackets.
fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}
