//! CPU time of the store while a real kube-apiserver creates, lists and deletes pods.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use landbridge_lab::{KubernetesPrograms, ReservedPort, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use super::server::Contender;
use super::{Case, Figures, Metric, Scale, metric};
use crate::report::Goal;

const PODS: usize = 3_000;
/// Number of kubectl processes that create pods at the same time.
const CREATORS: usize = 10;
/// The token of the administrator. The API server listens on loopback, and has no nodes.
const TOKEN: &str = "bench";

const CPU: &[Metric] = &[metric(
    "CPU to create, list and delete",
    "s",
    Goal::RatioAtMost(0.7),
)];

pub(super) const CASES: &[Case] = &[Case {
    name: "pods-3000",
    metrics: CPU,
    run: |at, scale| Box::pin(pods(at, scale)),
}];

async fn pods(at: &Contender, scale: Scale) -> Result<Figures> {
    let (cluster, folder) = (at.start(1).await?, at.folder()?);
    let api = ApiServer::start(folder.path(), cluster.endpoint())?;
    let count = PODS / scale.divisor;
    let before = cluster.cpu_seconds()?;

    let mut creators = Vec::new();
    for creator in 0..CREATORS {
        let pods: Vec<Value> = (creator..count).step_by(CREATORS).map(pod).collect();
        let file = folder.path().join(format!("pods-{creator}.json"));
        fs::write(
            &file,
            json!({ "apiVersion": "v1", "kind": "List", "items": pods }).to_string(),
        )?;
        let mut create = api.kubectl(&["create", "--validate=false", "--filename"]);
        creators.push(create.arg(file).stdout(Stdio::null()).spawn()?);
    }
    for mut creator in creators {
        ensure!(creator.wait()?.success(), "kubectl cannot create pods");
    }
    let list =
        || Ok::<_, anyhow::Error>(api.run(&["get", "pods", "--output=name"])?.lines().count());
    ensure!(list()? == count, "pods are missing");
    api.run(&["delete", "--raw", "/api/v1/namespaces/default/pods"])?;
    ensure!(list()? == 0, "pods are left");
    Ok(vec![(CPU[0].name, cluster.cpu_seconds()? - before)])
}

fn pod(number: usize) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": format!("web-{number}"), "labels": { "app": "web" } },
        "spec": { "containers": [{ "name": "web", "image": "web:1", "ports": [{ "containerPort": 8080 }] }] },
    })
}

/// A kube-apiserver on loopback. It is killed when this is dropped.
struct ApiServer {
    process: Child,
    programs: KubernetesPrograms,
    port: ReservedPort,
}

impl ApiServer {
    fn start(folder: &Path, store: &str) -> Result<Self> {
        let programs = KubernetesPrograms::find()
            .context("Kubernetes is not built: run `cargo xtask setup --full`")?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let port = ReservedPort::new()?;
        let mut command = Command::new(programs.kube_apiserver());
        for (flag, content) in [
            ("service-account-key-file", key.public_key_pem()),
            ("service-account-signing-key-file", key.serialize_pem()),
            ("token-auth-file", format!("{TOKEN},admin,1,system:masters")),
        ] {
            fs::write(folder.join(flag), content)?;
            command.arg(format!("--{flag}")).arg(folder.join(flag));
        }
        command.args([
            "--etcd-servers",
            store,
            "--secure-port",
            &port.number().to_string(),
        ]);
        command.args(["--bind-address=127.0.0.1", "--advertise-address=192.0.2.1"]);
        command.args([
            "--service-account-issuer=https://bench",
            "--disable-admission-plugins=ServiceAccount",
        ]);
        let log = folder.join("kube-apiserver.log");
        let process = command
            .arg("--cert-dir")
            .arg(folder)
            .stderr(File::create(&log)?)
            .spawn()?;
        let api = Self {
            process,
            programs,
            port,
        };
        let is_ready = || api.run(&["get", "--raw", "/readyz"]).is_ok();
        let ready = try_wait_until("kube-apiserver", WAIT_TIMEOUT, is_ready);
        ready.with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
        Ok(api)
    }

    fn kubectl(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.programs.kubectl());
        command.args([
            "--kubeconfig=/dev/null",
            "--insecure-skip-tls-verify",
            "--token",
            TOKEN,
        ]);
        command
            .arg(format!("--server=https://127.0.0.1:{}", self.port.number()))
            .args(args);
        command
    }

    /// Runs kubectl, and returns its output.
    fn run(&self, args: &[&str]) -> Result<String> {
        let output = self.kubectl(args).output().context("cannot run kubectl")?;
        ensure!(
            output.status.success(),
            "kubectl failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
