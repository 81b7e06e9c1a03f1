//! Building blocks for commands that run checks in short-lived pods.

use std::time::{Duration, Instant};

use anyhow::ensure;
use k8s_openapi::api::core::v1::{LocalObjectReference, Pod, ServiceAccount};
use kube::api::ListParams;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::kubernetes::api_error;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Kubernetes stops a pod after this time, in case the command is killed before it cleans up.
const POD_LIFETIME: Duration = Duration::from_mins(30);

/// A pod that runs `clusterctl connectivity` once on a given node, regardless of the node's taints.
pub(crate) struct ConnectivityPod<'a> {
    pub(crate) metadata: Value,
    pub(crate) node: &'a str,
    pub(crate) container_name: &'a str,
    /// The agent's image, which contains `clusterctl`.
    pub(crate) image: &'a str,
    pub(crate) image_pull_secrets: Option<&'a [LocalObjectReference]>,
    /// The arguments that follow `clusterctl connectivity`.
    pub(crate) args: &'a [String],
    /// The TCP port that must accept connections before the pod is ready.
    pub(crate) readiness_port: Option<u16>,
    pub(crate) resources: Option<Value>,
}

impl ConnectivityPod<'_> {
    /// Returns the pod's manifest, which meets the `restricted` Pod Security Standard.
    pub(crate) fn manifest(&self) -> Value {
        let readiness_probe = self
            .readiness_port
            .map(|port| json!({"tcpSocket": {"port": port}, "periodSeconds": 1}));
        let container = json!({
            "name": self.container_name,
            "image": self.image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["clusterctl", "connectivity"],
            "args": self.args,
            "resources": self.resources,
            "readinessProbe": readiness_probe,
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
            },
        });

        json!({"metadata": self.metadata, "spec": {
            "nodeName": self.node,
            "tolerations": [{"operator": "Exists"}],
            "restartPolicy": "Never",
            "activeDeadlineSeconds": POD_LIFETIME.as_secs(),
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "imagePullSecrets": self.image_pull_secrets,
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": 65_534,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "containers": [container],
        }})
    }
}

/// Waits for a new namespace's default service account, without which Kubernetes rejects pods.
///
/// # Errors
/// If the account does not exist at `deadline`, or a request to the Kubernetes API fails.
pub(crate) async fn wait_for_service_account(
    client: &Client,
    namespace: &str,
    deadline: Instant,
) -> anyhow::Result<()> {
    let accounts = Api::<ServiceAccount>::namespaced(client.clone(), namespace);
    loop {
        let account = accounts.get_opt("default").await.map_err(api_error)?;
        if account.is_some() {
            return Ok(());
        }

        ensure!(
            Instant::now() < deadline,
            "namespace {namespace} still has no default service account: check that kube-controller-manager is running"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until no pod matches `selector`. The caller must apply a timeout.
///
/// # Errors
/// If a request to the Kubernetes API fails.
pub(crate) async fn wait_until_deleted(
    pods: &Api<Pod>,
    selector: &ListParams,
) -> anyhow::Result<()> {
    loop {
        let remaining_pods = pods.list_metadata(selector).await.map_err(api_error)?;
        if remaining_pods.items.is_empty() {
            return Ok(());
        }

        sleep(POLL_INTERVAL).await;
    }
}
