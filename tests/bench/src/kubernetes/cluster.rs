//! A cluster with two nodes, and the measurements on it.
//!
//! ```text
//! a1: control plane     a2: client, single pods     a3: server     the rollout is on both nodes
//! ```

use std::io::{Seek, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use landbridge_lab::{
    Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring, Programs,
};

use super::objects::{self, FIRST_OF_MANY, PORT, SERVER};
use super::plugin;
use crate::datapath::load::LoadResult;
use crate::datapath::median;
use crate::usage;

const NODES: [&str; 2] = ["a2", "a3"];
/// Label `app` of the pods that start one after the other. Then they are the endpoints of many services.
const SINGLE: &str = "single";
const ENDPOINTS: usize = 10;
/// Measurements of requests, and the duration of each.
const REPEATS: usize = 5;
const MILLISECONDS: &str = "1000";
/// Processes that create objects at the same time.
const CREATORS: usize = 4;
/// A network is idle when it has used less than this share of a CPU for this time.
const IDLE: (f64, Duration) = (0.1, Duration::from_secs(2));
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) struct Cluster {
    // Fields are dropped in this order: programs end before their lab is removed.
    kubernetes: Kubernetes,
    lab: Lab,
    /// The path of this program on nodes and in pods.
    program: String,
}

impl Cluster {
    pub(super) fn start(programs: &KubernetesPrograms, network: PodNetwork) -> Result<Self> {
        let spec = LabSpec::new(LabName::unique("bench")?).with_clusters(1, 3, 0);
        let lab = Lab::start(spec.with_pods(PodWiring::Unwired))?;
        let kubernetes =
            Kubernetes::start(&lab, "a", &Programs::beside_this()?, programs, network)?;
        let own = env::current_exe().context("cannot find this program's own file")?;
        let name = own
            .file_name()
            .context("a program has a name")?
            .to_string_lossy();
        let cluster = Self {
            kubernetes,
            lab,
            program: format!("/opt/landbridge/{name}"),
        };
        for node in NODES {
            plugin::install(&cluster.kubernetes, node, &cluster.program)?;
        }
        Ok(cluster)
    }

    /// Returns requests per second through a service on another node: with a new connection for each, and on one
    /// open connection.
    pub(super) fn measure_requests(&self) -> Result<(f64, f64)> {
        let server = objects::server(&self.program, "server", "a3", "server");
        self.apply(&[server, objects::client("a2"), objects::server_service()])?;
        self.kubernetes
            .wait_for("condition=Ready", &["pod/server", "pod/client"])?;
        let address = format!("{SERVER}:{PORT}");
        self.load(&["await", &address, "1"])?;
        let rate = |mode| -> Result<f64> {
            let mut rates = Vec::new();
            for _ in 0..REPEATS {
                let result = self.load(&["client", mode, &address, MILLISECONDS])?;
                let result: LoadResult =
                    serde_json::from_str(&result).context("cannot read a result")?;
                ensure!(
                    result.errors == 0,
                    "{} requests to {address} failed",
                    result.errors
                );
                rates.push(result.rate);
            }
            Ok(median(rates))
        };
        Ok((rate("connect-exchange")?, rate("exchange")?))
    }

    /// Starts pods one after the other. Returns the time of each CNI ADD in milliseconds.
    pub(super) fn measure_additions(&self) -> Result<Vec<f64>> {
        let before = plugin::calls(&self.kubernetes, "a2")?.len();
        for number in 0..ENDPOINTS {
            let name = format!("{SINGLE}-{number}");
            self.apply(&[objects::server(&self.program, &name, "a2", SINGLE)])?;
            self.kubernetes
                .wait_for("condition=Ready", &[&format!("pod/{name}")])?;
        }
        let calls = plugin::calls(&self.kubernetes, "a2")?;
        let times = plugin::additions(&calls[before..]);
        ensure!(
            times.len() == ENDPOINTS,
            "{} of {ENDPOINTS} pods got a network",
            times.len()
        );
        Ok(times)
    }

    /// Starts a deployment with a service. Returns the CPU time in seconds that both nodes needed for their
    /// network, and that of Landbridge's apiserver.
    pub(super) fn measure_rollout(&self, pods: u16) -> Result<(f64, Option<f64>)> {
        self.wait_until_idle()?;
        let (network, apiserver) = (
            self.network_cpu()?,
            self.cpu_of("a1", "landbridge-apiserver")?,
        );
        self.apply(&objects::rollout(pods))?;
        let available = format!("jsonpath={{.status.availableReplicas}}={pods}");
        self.kubernetes
            .wait_for(&available, &["deployment/rollout"])?;
        self.wait_until_idle()?;
        let apiserver_after = self.cpu_of("a1", "landbridge-apiserver")?;
        let apiserver = apiserver
            .zip(apiserver_after)
            .map(|(before, after)| after - before);
        Ok((self.network_cpu()? - network, apiserver))
    }

    /// Creates services, each with [`ENDPOINTS`] endpoints. Returns the seconds until a client has reached all.
    pub(super) fn measure_services(&self, count: u16) -> Result<f64> {
        let selector = format!("--selector=app={SINGLE}");
        let args = [
            "get",
            "pods",
            &selector,
            "--output=jsonpath={.items[*].status.podIP}",
        ];
        let endpoints = self.kubernetes.kubectl(&args)?;
        let endpoints: Vec<&str> = endpoints.split_whitespace().take(ENDPOINTS).collect();
        ensure!(
            endpoints.len() == ENDPOINTS,
            "there are only {} endpoints",
            endpoints.len()
        );
        let numbers: Vec<u16> = (0..count).collect();
        let manifest = |numbers: &[u16]| {
            let objects = numbers
                .iter()
                .flat_map(|number| objects::service_with_endpoints(*number, &endpoints));
            objects::list(&objects.collect::<Vec<_>>())
        };
        let manifests: Vec<String> = numbers
            .chunks(numbers.len().div_ceil(CREATORS))
            .map(manifest)
            .collect();

        thread::scope(|scope| {
            let start = Instant::now();
            let answers = scope.spawn(move || -> Result<f64> {
                self.load(&[
                    "await",
                    &format!("{FIRST_OF_MANY}:{PORT}"),
                    &count.to_string(),
                ])?;
                Ok(start.elapsed().as_secs_f64())
            });
            let creators = manifests.iter().map(|manifest| self.create(manifest));
            for creator in creators.collect::<Result<Vec<Child>>>()? {
                let output = creator
                    .wait_with_output()
                    .context("cannot wait for kubectl")?;
                ensure!(
                    output.status.success(),
                    "cannot create services: {output:?}"
                );
            }
            eprintln!(
                "created {count} services in {:.2} s",
                start.elapsed().as_secs_f64()
            );
            answers.join().expect("the thread does not panic")
        })
    }

    fn apply(&self, objects: &[serde_json::Value]) -> Result<()> {
        Ok(self.kubernetes.apply(&objects::list(objects))?)
    }

    /// Starts to create the objects of a manifest.
    fn create(&self, manifest: &str) -> Result<Child> {
        let mut input = tempfile::tempfile().context("cannot create a file")?;
        input
            .write_all(manifest.as_bytes())
            .and_then(|()| input.rewind())
            .context("cannot write a manifest")?;
        let mut kubectl =
            self.kubernetes
                .kubectl_command(&["create", "--validate=false", "--filename", "-"])?;
        kubectl
            .stdin(input)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run kubectl")
    }

    /// Runs the load of the datapath benchmark in the client's pod.
    fn load(&self, args: &[&str]) -> Result<String> {
        Ok(self
            .kubernetes
            .kubectl(&[&["exec", "client", "--", &self.program, "load"], args].concat())?)
    }

    fn wait_until_idle(&self) -> Result<()> {
        let (share, time) = IDLE;
        let deadline = Instant::now() + IDLE_TIMEOUT;
        loop {
            let before = self.network_cpu()?;
            thread::sleep(time);
            let used = self.network_cpu()? - before;
            if used < share * time.as_secs_f64() {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the network still used {used:.2} s of CPU in {time:?}"
            );
        }
    }

    /// The CPU time in seconds that both nodes have used for their network.
    fn network_cpu(&self) -> Result<f64> {
        let mut seconds = 0.0;
        for node in NODES {
            for program in ["kube-proxy", "landbridge-agent"] {
                seconds += self.cpu_of(node, program)?.unwrap_or_default();
            }
            let calls = plugin::calls(&self.kubernetes, node)?;
            seconds += calls.iter().map(|call| call.cpu.as_secs_f64()).sum::<f64>();
        }
        Ok(seconds)
    }

    /// Returns `None` if the program does not run on the host.
    fn cpu_of(&self, host: &str, program: &str) -> Result<Option<f64>> {
        let runs_program = |process: &u32| {
            let command = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command);
            command
                .split('\0')
                .next()
                .is_some_and(|path| Path::new(path).ends_with(program))
        };
        let process = self
            .lab
            .host(host)?
            .processes()
            .into_iter()
            .find(runs_program);
        process.map(usage::cpu_seconds).transpose()
    }
}
