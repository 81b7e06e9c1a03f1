//! Finds clusters in a kubeconfig, and connects to the Kubernetes API.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::config::Kubeconfig;
use kube::{Client, Error};
use landbridge_objects::source::client_config;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a kubeconfig: `path`, or the files that kubectl uses.
///
/// # Errors
/// If the file cannot be read or parsed.
pub(crate) fn read_kubeconfig(path: Option<&Path>) -> anyhow::Result<Kubeconfig> {
    match path {
        Some(path) => Kubeconfig::read_from(path)
            .with_context(|| format!("--kubeconfig: cannot use {}", path.display())),
        None => {
            Kubeconfig::read().context("cannot read a kubeconfig; set --kubeconfig or KUBECONFIG")
        }
    }
}

pub(crate) fn is_pod_ready(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// A Kubernetes client, with the kubeconfig context and the server address that it uses.
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) context: String,
    pub(crate) server: ServerAddress,
}

/// The address of the Kubernetes API in a kubeconfig.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// Connects to the cluster of a kubeconfig context, which defaults to the current context.
///
/// # Errors
/// If there is no such context, or the cluster does not respond.
pub(crate) async fn connect(
    kubeconfig: Option<&Path>,
    context: Option<&str>,
) -> anyhow::Result<Connection> {
    let config = read_kubeconfig(kubeconfig)?;
    let context_names: Vec<_> = config
        .contexts
        .iter()
        .map(|context| context.name.clone())
        .collect();
    let context = match context {
        Some(context) if !context_names.iter().any(|name| name == context) => {
            bail!(
                "--context: the kubeconfig has no context {context:?}, only: {}",
                context_names.join(", ")
            )
        }
        Some(context) => context.to_owned(),
        None => config
            .current_context
            .clone()
            .context("the kubeconfig has no current context: set --context")?,
    };

    Connection::new(config, context).await
}

/// Returns a client for a context of a kubeconfig.
///
/// # Errors
/// If the kubeconfig entries of the context are invalid.
pub(crate) async fn client(kubeconfig: Kubeconfig, context: &str) -> anyhow::Result<Client> {
    Ok(Connection::new(kubeconfig, context.to_owned())
        .await?
        .client)
}

impl Connection {
    async fn new(kubeconfig: Kubeconfig, context: String) -> anyhow::Result<Self> {
        let mut config = client_config(kubeconfig, Some(&context))
            .await
            .with_context(|| format!("cannot use context {context} of the kubeconfig"))?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);

        let url = &config.cluster_url;
        let server = ServerAddress {
            host: url.host().unwrap_or_default().to_owned(),
            port: url.port_u16().unwrap_or(443),
        };

        let client = Client::try_from(config).context("cannot create a Kubernetes API client")?;
        Ok(Self {
            client,
            context,
            server,
        })
    }
}

/// The error for a Kubernetes cluster without Landbridge.
#[derive(Debug)]
pub(crate) struct NotInstalled {
    /// The namespace in which Cilium is installed, if the cluster runs Cilium instead of
    /// Landbridge.
    pub(crate) cilium: Option<String>,
}

impl std::error::Error for NotInstalled {}

impl std::fmt::Display for NotInstalled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self.cilium {
            Some(_) => {
                "it runs Cilium, which has no admin API: see docs/cilium.md for what works with it"
            }
            None => "Landbridge is not installed there: use `clusterctl install --wait`",
        })
    }
}

/// Finds the namespace in which Landbridge or Cilium is installed, from the first subject of its
/// `ClusterRoleBinding`. Returns `None` if the binding does not exist.
///
/// The binding is trustworthy because only a cluster administrator can write it, whereas any user
/// can choose the name or labels of a pod or `ConfigMap`.
pub(crate) async fn namespace_of(client: &Client, binding: &str) -> anyhow::Result<Option<String>> {
    let binding = kube::Api::<ClusterRoleBinding>::all(client.clone())
        .get_opt(binding)
        .await
        .map_err(api_error)?;
    Ok(binding.and_then(|binding| binding.subjects?.into_iter().next()?.namespace))
}

/// Converts a Kubernetes API error into a user-facing error that keeps only the message.
pub(crate) fn api_error(error: Error) -> anyhow::Error {
    match error {
        Error::Api(status) => anyhow!("the Kubernetes API refuses the request: {}", status.message),
        error => anyhow::Error::new(error).context("the Kubernetes API does not respond"),
    }
}
