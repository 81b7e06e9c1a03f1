//! An apiserver that publishes a large cluster, from the Kubernetes API or from a folder.

use std::fs::{self, File};
use std::future::Future;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_client::{
    Certificate, Client, ConnectOptions, EventType, GetOptions, Identity, TlsOptions, WatchOptions,
};
use landbridge_lab::{ReservedPort, SimulatedKubernetesApi};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::objects::{POD_CIDR, Pod, SERVICE_CIDR, Size};
use crate::usage;

pub(crate) const CLUSTER: &str = "bench";
/// The first cluster of a lab has ID 1.
pub(crate) const CLUSTER_ID: u8 = 2;
/// Records of the addresses of pods, in the schema of Cilium.
const IP_RECORDS: &str = "cilium/state/ip/v1/default/";
/// The apiserver writes keys with this prefix after all records.
const SYNCED: &str = "cilium/synced/";
/// The earlier build needs minutes to publish all pods.
const PUBLISH_TIMEOUT: Duration = Duration::from_mins(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A process that uses less of one processor than this is idle.
const IDLE_SHARE: f64 = 0.05;
const IDLE_TIME: Duration = Duration::from_secs(2);

/// Where an apiserver reads the objects.
pub(crate) enum Source {
    Kubernetes(SimulatedKubernetesApi),
    /// A folder with one file for each service and its pods.
    Manifests(TempDir),
}

/// A running apiserver. It is killed when this is dropped.
pub(crate) struct Apiserver {
    process: Child,
    pub(crate) source: Source,
    size: Size,
    /// Of its store.
    pub(crate) url: String,
    pub(crate) client: Client,
    data: TempDir,
    _ports: [ReservedPort; 2],
}

impl Source {
    pub(crate) fn kubernetes(size: Size) -> Result<Self> {
        let api = SimulatedKubernetesApi::start()?;
        // Without it, the apiserver would try again and again to back up its peers.
        api.apply(json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "meshpeers.landbridge.io"},
            "spec": {
                "group": "landbridge.io", "names": {"kind": "MeshPeer", "plural": "meshpeers"},
                "versions": [{"name": "v1alpha1"}],
            },
        }));
        size.fixed_objects().for_each(|object| api.apply(object));
        size.pods().for_each(|pod| api.apply(pod.object()));
        (0..size.services)
            .flat_map(|service| size.endpoint_slices(service))
            .for_each(|slice| api.apply(slice));
        Ok(Self::Kubernetes(api))
    }

    /// The folder has no endpoint slices, because the apiserver computes them for a folder.
    pub(crate) fn manifests(size: Size) -> Result<Self> {
        let folder = tempfile::tempdir().context("cannot create a folder for manifests")?;
        write_manifests(&folder.path().join("cluster.yaml"), size.fixed_objects())?;
        for service in 0..size.services {
            write_manifests(
                &pods_file(folder.path(), service),
                size.pods_of(service).map(Pod::object),
            )?;
        }
        Ok(Self::Manifests(folder))
    }

    fn change(&self, changed: Pod) -> Result<()> {
        let folder = match self {
            Self::Kubernetes(api) => {
                api.apply(changed.changed_object());
                return Ok(());
            }
            Self::Manifests(folder) => folder.path(),
        };
        let pods = changed.size().pods_of(changed.service());
        let objects = pods.map(|pod| {
            if pod.address() == changed.address() {
                pod.changed_object()
            } else {
                pod.object()
            }
        });
        // The apiserver ignores names that start with a dot.
        let staged = folder.join(".staged");
        write_manifests(&staged, objects)?;
        fs::rename(&staged, pods_file(folder, changed.service()))
            .context("cannot replace a manifest")
    }
}

fn pods_file(folder: &Path, service: usize) -> PathBuf {
    folder.join(format!("pods-{service}.yaml"))
}

fn write_manifests(path: &Path, objects: impl Iterator<Item = Value>) -> Result<()> {
    let mut text = Vec::new();
    for object in objects {
        writeln!(text, "---\n{object}")?;
    }
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

impl Apiserver {
    /// Starts the program, and waits until it has published all objects and is idle.
    pub(crate) async fn start(program: &Path, source: Source, size: Size) -> Result<Self> {
        let data = tempfile::tempdir().context("cannot create a data directory")?;
        let ports = [ReservedPort::new()?, ReservedPort::new()?];
        let [listen, status] =
            [&ports[0], &ports[1]].map(|port| format!("127.0.0.1:{}", port.number()));
        let url = format!("https://{listen}");
        let log = File::create(data.path().join("log")).context("cannot create a log")?;

        let mut command = Command::new(program);
        command.args([
            "serve",
            "--cluster",
            CLUSTER,
            "--cluster-id",
            &CLUSTER_ID.to_string(),
        ]);
        command.args(["--listen", &listen, "--advertise", &url]);
        command.arg("--data-dir").arg(data.path().join("data"));
        command
            .arg("--admin-socket")
            .arg(data.path().join("admin.sock"));
        match &source {
            Source::Kubernetes(api) => {
                let kubeconfig = data.path().join("kubeconfig");
                api.write_kubeconfig(&kubeconfig)?;
                command.args(["--pod-cidr", POD_CIDR, "--service-cidr", SERVICE_CIDR]);
                command
                    .args(["--status-address", &status])
                    .arg("--kubeconfig")
                    .arg(kubeconfig);
            }
            Source::Manifests(folder) => {
                command.args(["--pod-range", POD_CIDR, "--service-range", SERVICE_CIDR]);
                command.arg("--manifests").arg(folder.path());
            }
        }
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let mut process = command
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let started = async {
            let (data_dir, credentials) = (data.path().join("data"), data.path().join("client"));
            let client = connect(program, CLUSTER, &data_dir, &credentials, &url).await?;
            wait_until_published(client.clone(), size.pods).await?;
            wait_until_idle(process.id()).await?;
            Ok(client)
        };
        match limited("publish all objects", Box::pin(started)).await {
            Ok(client) => Ok(Self {
                process,
                source,
                size,
                url,
                client,
                data,
                _ports: ports,
            }),
            Err(error) => {
                let _ = process.kill().and_then(|()| process.wait());
                Err(error.context(last_lines(data.path())))
            }
        }
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data.path().join("data")
    }

    /// The folder with the certificate of the administrator.
    pub(crate) fn credentials(&self) -> PathBuf {
        self.data.path().join("client")
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        usage::cpu_seconds(self.process.id())
    }

    pub(super) fn memory_mib(&self) -> Result<f64> {
        usage::memory_mib(self.process.id())
    }

    /// Changes one pod after the other, each after the change before it was published.
    pub(crate) async fn publish_changes(&mut self, pods: std::ops::Range<usize>) -> Result<()> {
        let prefix = Some(WatchOptions::new().with_prefix());
        let mut events = self
            .client
            .watch(IP_RECORDS, prefix)
            .await
            .context("cannot watch the store")?;
        for pod in self.size.pods().skip(pods.start).take(pods.len()) {
            let key = format!("{IP_RECORDS}{}", pod.address());
            self.source.change(pod)?;
            let published = async {
                loop {
                    let response = events.message().await?.context("the watch has ended")?;
                    let mut writes = response
                        .events()
                        .iter()
                        .filter(|event| event.event_type() == EventType::Put);
                    if writes.any(|event| event.kv().is_some_and(|kv| kv.key() == key.as_bytes())) {
                        return Ok(());
                    }
                }
            };
            limited("publish a change", published)
                .await
                .with_context(|| last_lines(self.data.path()))?;
        }
        Ok(())
    }
}

impl Drop for Apiserver {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

async fn limited<T>(task: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    let done = timeout(PUBLISH_TIMEOUT, work).await;
    done.with_context(|| format!("the apiserver did not {task} within {PUBLISH_TIMEOUT:?}"))?
}

fn last_lines(data: &Path) -> String {
    let log = fs::read_to_string(data.join("log")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    format!(
        "the end of its log:\n{}",
        lines[lines.len().saturating_sub(12)..].join("\n")
    )
}

/// Connects to the store as its administrator, when it runs. Writes the certificate into the folder `out`.
pub(crate) async fn connect(
    program: &Path,
    cluster: &str,
    data_dir: &Path,
    out: &Path,
    url: &str,
) -> Result<Client> {
    loop {
        let mut issue = Command::new(program);
        issue
            .args([
                "certificate",
                "--user",
                &format!("admin-{cluster}"),
                "--data-dir",
            ])
            .arg(data_dir);
        issue
            .arg("--out")
            .arg(out)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if issue
            .status()
            .context("cannot run the apiserver")?
            .success()
        {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    let read = |file: &str| fs::read(out.join(file)).with_context(|| format!("cannot read {file}"));
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("client.crt")?, read("client.key")?));
    let options = ConnectOptions::new().with_tls(tls);
    loop {
        if let Ok(client) = Client::connect([url], Some(options.clone())).await {
            return Ok(client);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_published(mut client: Client, pods: usize) -> Result<()> {
    let count = GetOptions::new().with_prefix().with_count_only();
    let wanted = i64::try_from(pods).context("too many pods")?;
    loop {
        // The store does not answer until it has started.
        if let Ok(synced) = client.get(SYNCED, Some(count.clone())).await
            && synced.count() > 0
        {
            let published = client.get(IP_RECORDS, Some(count.clone())).await?.count();
            ensure!(
                published <= wanted,
                "{published} addresses are published for {wanted} pods"
            );
            if published == wanted {
                return Ok(());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_idle(pid: u32) -> Result<()> {
    loop {
        let (before, start) = (usage::cpu_seconds(pid)?, Instant::now());
        sleep(IDLE_TIME).await;
        if usage::cpu_seconds(pid)? - before < IDLE_SHARE * start.elapsed().as_secs_f64() {
            return Ok(());
        }
    }
}
