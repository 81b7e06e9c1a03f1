//! `clusterctl connect` is a transaction: it succeeds, or leaves both clusters unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use landbridge_api::admin::ConfirmPeerRequest;
use landbridge_api::admin::admin_client::AdminClient;
use landbridge_lab::wait_until;
use tempfile::TempDir;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::CLUSTERCTL;

/// Apiservers of clusters without nodes, on loopback, and a configuration with their names.
pub(crate) struct Clusters {
    folder: TempDir,
    running: Vec<Child>,
    /// The store address of each cluster. A rebuilt cluster keeps its address.
    addresses: BTreeMap<String, String>,
}

impl Clusters {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("clusterctl.yaml"), "clusters:\n").unwrap();
        Self {
            folder,
            running: Vec::new(),
            addresses: BTreeMap::new(),
        }
    }

    /// Adds a cluster to the configuration, under the name `context`. Does not start it.
    pub(crate) fn add_context(&self, context: &str, cluster: &str) {
        let path = self.folder.path().join("clusterctl.yaml");
        let config = fs::read_to_string(&path).unwrap();
        let admin = self.admin_socket(cluster);
        fs::write(
            path,
            format!(
                "{config}  - name: {context}\n    admin: unix://{}\n",
                admin.display()
            ),
        )
        .unwrap();
    }

    pub(crate) fn start(mut self, cluster: &str, id: u32, pod_cidr: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let pid = std::process::id();
        // Every cluster of every test process has its own loopback address.
        let number = NEXT.fetch_add(1, Ordering::Relaxed) % 250 + 1;
        let address = format!(
            "127.{}.{}.{number}:2379",
            pid >> 8 & 0x7f | 0x80,
            pid & 0xff
        );
        let address = self
            .addresses
            .entry(cluster.to_owned())
            .or_insert(address)
            .clone();
        self.add_context(cluster, cluster);
        let data = self.data(cluster);
        let manifests = self.manifests(cluster);
        fs::create_dir(&manifests).unwrap();
        let log = fs::File::create(self.folder.path().join(format!("{cluster}.log"))).unwrap();
        let mut child = Command::new(Path::new(CLUSTERCTL).with_file_name("landbridge-apiserver"))
            .args([
                "serve",
                "--cluster",
                cluster,
                "--cluster-id",
                &id.to_string(),
            ])
            .args([
                "--listen",
                &address,
                "--advertise",
                &format!("https://{address}"),
            ])
            .args(["--pod-cidr", pod_cidr, "--service-cidr", "10.96.0.0/16"])
            .args(["--status-address", "127.0.0.1:0"])
            .arg("--data-dir")
            .arg(&data)
            .arg("--manifests")
            .arg(&manifests)
            .arg("--admin-socket")
            .arg(self.admin_socket(cluster))
            .arg("--reader-socket")
            .arg(self.admin_socket(&format!("{cluster}-reader")))
            .stderr(log)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        wait_until("the apiserver to respond", || {
            let ended = child.try_wait().unwrap();
            assert!(ended.is_none(), "{ended:?}: {}", self.log(cluster));
            UnixStream::connect(self.admin_socket(cluster))
        });
        self.running.push(child);
        self
    }

    pub(crate) fn manifests(&self, cluster: &str) -> PathBuf {
        self.folder.path().join(format!("{cluster}-manifests"))
    }

    /// Kills the apiserver that was started last.
    pub(crate) fn stop_last(&mut self) {
        let mut last = self.running.pop().unwrap();
        last.kill().unwrap();
        last.wait().unwrap();
    }

    /// Replaces the cluster that was started last by a new one with the same name.
    fn rebuild_last(mut self, cluster: &str, id: u32, pod_cidr: &str) -> Self {
        self.stop_last();
        fs::remove_dir_all(self.data(cluster)).unwrap();
        fs::remove_dir_all(self.manifests(cluster)).unwrap();

        // The start would add the context a second time.
        let path = self.folder.path().join("clusterctl.yaml");
        let config = fs::read(&path).unwrap();
        let clusters = self.start(cluster, id, pod_cidr);
        fs::write(path, config).unwrap();
        clusters
    }

    pub(crate) fn data(&self, cluster: &str) -> PathBuf {
        self.folder.path().join(cluster)
    }

    pub(crate) fn admin_socket(&self, cluster: &str) -> PathBuf {
        self.folder.path().join(format!("{cluster}.sock"))
    }

    pub(crate) fn log(&self, cluster: &str) -> String {
        fs::read_to_string(self.folder.path().join(format!("{cluster}.log"))).unwrap()
    }

    pub(crate) fn clusterctl(&self, args: &[&str]) -> Output {
        let mut command = Command::new(CLUSTERCTL);
        command
            .args(args)
            .arg("--config")
            .arg(self.folder.path().join("clusterctl.yaml"));
        command.output().unwrap()
    }

    /// Runs a command that has to fail, and returns its error.
    pub(crate) fn fail(&self, args: &[&str]) -> String {
        let output = self.clusterctl(args);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Everything that a connect may change in a cluster: the peers in its status, and their files.
    pub(crate) fn state(&self, cluster: &str) -> (serde_json::Value, Vec<PathBuf>) {
        let output = self.clusterctl(&["status", cluster, "-o", "json"]);
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let peers = report["clusters"][0]["peers"].clone();
        assert!(peers.is_array(), "{report}");
        let folder = self.data(cluster).join("peers");
        let mut files: Vec<PathBuf> = fs::read_dir(folder)
            .map_or_default(|entries| entries.map(|entry| entry.unwrap().path()).collect());
        files.sort();
        (peers, files)
    }

    /// Connects a and b, which has to fail without changes, and returns the error.
    fn fail_to_connect(&self, args: &[&str]) -> String {
        let before = ["a", "b"].map(|cluster| self.state(cluster));
        let error = self.fail(&[&["connect", "a", "b"], args].concat());
        assert_eq!(
            ["a", "b"].map(|cluster| self.state(cluster)),
            before,
            "{error}"
        );
        error
    }
}

impl Drop for Clusters {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn if_one_cluster_is_down_the_other_is_unchanged() {
    let clusters = Clusters::new().start("a", 1, "10.1.0.0/16");
    clusters.add_context("b", "b");
    let before = clusters.state("a");
    for pair in [["a", "b"], ["b", "a"]] {
        let error = clusters.fail(&["connect", pair[0], pair[1]]);
        assert!(
            error.contains("cluster b does not respond") && error.contains("landbridge-apiserver"),
            "{error}"
        );
    }
    assert_eq!(clusters.state("a"), before);
}

#[test]
fn a_dry_run_lists_all_conflicts_with_their_resolutions() {
    let twins = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 1, "10.1.128.0/17");
    let before = ["a", "b"].map(|cluster| twins.state(cluster));

    let output = twins.clusterctl(&["connect", "a", "b", "--dry-run"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    for expected in [
        "b and a both have ID 1: a numbers b as 255",
        "a and b both have ID 1: b numbers a as 255",
        "pod CIDR 10.1.128.0/17 of b overlaps",
        "pod CIDR 10.1.0.0/16 of a overlaps",
        "payloads",
    ] {
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
    assert_eq!(["a", "b"].map(|cluster| twins.state(cluster)), before);
}

#[test]
fn a_cluster_is_not_connected_to_itself() {
    let clusters = Clusters::new().start("a", 1, "10.1.0.0/16");
    clusters.add_context("b", "a");
    let error = clusters.fail_to_connect(&[]);
    assert!(
        error.contains("both arguments refer to cluster a"),
        "{error}"
    );
}

/// Calls the admin API of a cluster.
pub(crate) fn call<T>(
    clusters: &Clusters,
    cluster: &str,
    request: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, Status>,
) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let address = format!("unix://{}", clusters.admin_socket(cluster).display());
        let channel = Endpoint::from_shared(address)
            .unwrap()
            .connect()
            .await
            .unwrap();
        request(AdminClient::new(channel)).await.unwrap()
    })
}

/// Runs `connect a b`, interrupts it during the verification, and returns its errors.
///
/// Clusters without nodes cannot be verified, so that the command waits there.
pub(crate) fn interrupt_connect(clusters: &Clusters, before_the_signal: impl FnOnce()) -> String {
    let mut command = Command::new(CLUSTERCTL);
    command
        .args(["connect", "a", "b", "--yes", "--config"])
        .arg(clusters.folder.path().join("clusterctl.yaml"));
    let mut connect = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(connect.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "Verify"));
    before_the_signal();
    assert!(
        Command::new("kill")
            .args(["-INT", &connect.id().to_string()])
            .status()
            .unwrap()
            .success()
    );
    let output = connect.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

/// Connects a and b, although they have no paths to verify. Returns the errors of the interrupted command.
fn connect_without_nodes(clusters: &Clusters) -> String {
    interrupt_connect(clusters, || {
        for (cluster, peer) in [("a", "b"), ("b", "a")] {
            let request = ConfirmPeerRequest {
                peer: peer.to_owned(),
                allow_flows: None,
            };
            call(clusters, cluster, async |mut api| {
                api.confirm_peer(request).await
            });
        }
    })
}

#[test]
fn an_interrupted_connect_is_undone_unless_it_was_confirmed_meanwhile() {
    let clusters = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 2, "10.2.0.0/16");
    let before = ["a", "b"].map(|cluster| clusters.state(cluster));
    let errors = interrupt_connect(&clusters, || ());
    assert!(
        errors.contains("interrupted") && errors.contains("cluster a is unchanged"),
        "{errors}"
    );
    assert_eq!(["a", "b"].map(|cluster| clusters.state(cluster)), before);

    let errors = connect_without_nodes(&clusters);
    assert!(errors.contains("cluster a keeps its peer b"), "{errors}");
    for (cluster, peer) in [("a", "b"), ("b", "a")] {
        let (peers, _) = clusters.state(cluster);
        assert_eq!(
            (&peers[0]["name"], &peers[0]["confirmed"]),
            (&peer.into(), &true.into()),
            "{peers}"
        );
    }
}

#[test]
fn a_peer_that_is_down_is_removed_only_by_its_own_name() {
    let mut clusters = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 2, "10.2.0.0/16");
    connect_without_nodes(&clusters);
    clusters.add_context("far-away", "b");
    clusters.stop_last();
    let error = clusters.fail(&["disconnect", "a", "far-away"]);
    assert!(
        error.contains("a has no peer far-away") && error.contains("clusterctl status a"),
        "{error}"
    );
    let output = clusters.clusterctl(&["disconnect", "a", "b"]);
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert_eq!(clusters.state("a").0, serde_json::json!([]));
}

#[test]
fn an_invalid_timeout_is_a_usage_error() {
    let clusters = Clusters::new();
    for timeout in ["31m", "500000000000years", "soon"] {
        let output = clusters.clusterctl(&["connect", "a", "b", "--timeout", timeout]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}

#[test]
fn a_connect_without_verification_is_undone() {
    let clusters = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 2, "10.2.0.0/16");
    let checked = clusters.clusterctl(&["connect", "a", "b", "--dry-run"]);
    assert!(checked.status.success(), "{checked:?}");

    // Without nodes there is no path to verify.
    let error = clusters.fail_to_connect(&["--timeout", "1s"]);
    assert!(
        error.contains("no agent of cluster a reports") && error.contains("cluster a is unchanged"),
        "{error}"
    );
}

#[test]
fn a_rebuilt_cluster_is_connected_in_one_step_after_a_confirmation() {
    let mut clusters = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 2, "10.2.0.0/16");
    let dry_run = |clusters: &Clusters| {
        let output = clusters.clusterctl(&["connect", "a", "b", "--dry-run", "--yes"]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    connect_without_nodes(&clusters);

    for (id, pod_cidr) in [(2, "10.2.0.0/16"), (7, "10.2.0.0/16"), (7, "10.9.0.0/16")] {
        clusters = clusters.rebuild_last("b", id, pod_cidr);

        wait_until("the advice of status", || {
            let status = String::from_utf8(clusters.clusterctl(&["status", "a"]).stdout).unwrap();
            if status.contains("was rebuilt") {
                Ok(())
            } else {
                Err(status)
            }
        });

        let error = clusters.fail(&["connect", "b", "a"]);
        assert!(
            error.contains("an earlier cluster b") && error.contains("--yes"),
            "{error}"
        );
        assert!(dry_run(&clusters).contains("an earlier cluster b"));
        assert_eq!(
            clusters.fail(&["connect", "a", "b"]),
            error,
            "nothing has changed"
        );

        connect_without_nodes(&clusters);
        assert!(!dry_run(&clusters).contains("an earlier cluster b"));
    }

    // A rebuilt cluster may also have another address.
    clusters.addresses.clear();
    clusters = clusters.rebuild_last("b", 7, "10.9.0.0/16");
    connect_without_nodes(&clusters);

    // The old connection stays if the new cluster does not fit.
    clusters = clusters.rebuild_last("b", 8, "fd10:8::/32");
    let error = clusters.fail(&["connect", "a", "b", "--yes"]);
    assert!(error.contains("use the same IP family"), "{error}");
    assert_eq!(clusters.state("a").0[0]["name"], "b");
}
