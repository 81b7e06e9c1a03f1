//! Runs pods as the kubelet does: calls the CNI plugin, starts the container's command, writes the status.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};

use super::manifest::{Manifest, Pod};
use super::{Agent, DeploymentError, POLL_INTERVAL, Programs, START_TIMEOUT};
use crate::error::last_lines;
use crate::requirement::REFERENCE_PLUGINS;
use crate::{Host, Lab, Process};

pub struct RunningPod {
    name: String,
    host: Host,
    /// At least one, IPv4 first.
    addresses: Vec<IpAddr>,
    port: Option<u16>,
    /// `None` if the container has no command.
    process: Option<Process>,
}

impl fmt::Debug for RunningPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningPod")
            .field("name", &self.name)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl RunningPod {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The pod as a host of the lab.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The first address: IPv4, if the pod has both.
    pub fn address(&self) -> IpAddr {
        self.addresses[0]
    }

    /// All of its addresses, IPv4 first.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Starts the pod's program again.
    pub(super) fn restart(&mut self) -> Result<(), DeploymentError> {
        if let Some(process) = &mut self.process {
            process.restart()?;
        }
        self.wait_until_ready()
    }

    /// Waits until the pod accepts connections on its port.
    fn wait_until_ready(&mut self) -> Result<(), DeploymentError> {
        let Some(port) = self.port else { return Ok(()) };
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let deadline = Instant::now() + START_TIMEOUT;
        while self
            .host
            .inside(|| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err())?
        {
            let ended = self
                .process
                .as_mut()
                .is_none_or(|process| process.wait(POLL_INTERVAL).is_ok());
            if ended || Instant::now() >= deadline {
                let log = self.process.as_ref().map_or_default(Process::log);
                return Err(DeploymentError::Failed {
                    program: format!("the program of pod {}", self.name),
                    output: last_lines(&log),
                });
            }
        }
        Ok(())
    }
}

/// Runs all pods of the manifests, each on the node in its `spec.nodeName`.
pub(super) fn run_pods(
    lab: &Lab,
    agents: &[Agent],
    programs: &Programs,
    manifests: &[Manifest],
    folder: &Path,
) -> Result<Vec<RunningPod>, DeploymentError> {
    let mut taken: BTreeMap<&str, u8> = BTreeMap::new();
    let mut pods = Vec::new();
    for manifest in manifests {
        let Some(pod) = &manifest.pod else { continue };
        let node = pod.spec.node_name.as_str();
        let agent = agents
            .iter()
            .find(|agent| agent.node.name() == node)
            .ok_or_else(|| {
                manifest.error(format!("spec.nodeName: this cluster has no node {node:?}"))
            })?;
        let number = taken.entry(node).or_default();
        *number += 1;
        let no_host = |_| DeploymentError::NoHost {
            node: node.to_owned(),
            pod: pod.metadata.name.clone(),
        };
        let host = lab.host(&format!("{node}p{number}")).map_err(no_host)?;
        let mut running = start(agent, &host, programs, manifest, pod)?;
        running.wait_until_ready()?;
        manifest.write_ready(folder, &running.addresses)?;
        pods.push(running);
    }
    Ok(pods)
}

fn start(
    agent: &Agent,
    host: &Host,
    programs: &Programs,
    manifest: &Manifest,
    pod: &Pod,
) -> Result<RunningPod, DeploymentError> {
    let name = pod.metadata.name.clone();
    let addresses = add_interface(agent, host, programs, pod)?;
    let container = pod
        .spec
        .containers
        .first()
        .ok_or_else(|| manifest.error("the pod has no container"))?;
    let mut words = container.command.iter().chain(&container.args);
    let process = match words.next() {
        None => None,
        Some(program) => {
            let mut command = host.command(programs.find(program))?;
            command.args(words);
            command.envs(
                container
                    .env
                    .iter()
                    .map(|variable| (&variable.name, variable.value(pod))),
            );
            Some(host.spawn(&name, command)?)
        }
    };
    let port = container.ports.first().map(|port| port.container_port);
    Ok(RunningPod {
        name,
        host: host.clone(),
        addresses,
        port,
        process,
    })
}

/// The error after which a runtime repeats its call (CNI specification 1.0.0, "Error").
const TRY_AGAIN_LATER: u64 = 11;

/// The addresses in a CNI result (CNI specification 1.0.0, "Success").
#[derive(Deserialize)]
struct CniResult {
    ips: Vec<CniAddress>,
}

#[derive(Deserialize)]
struct CniAddress {
    address: String,
}

/// Calls the CNI plugins as a container runtime does. Returns the addresses of the pod, at least one.
pub(super) fn add_interface(
    agent: &Agent,
    host: &Host,
    programs: &Programs,
    pod: &Pod,
) -> Result<Vec<IpAddr>, DeploymentError> {
    let mut config = json!({ "type": "landbridge-cni", "agentSocket": agent.socket });
    if let Some(subnets) = &agent.chained_subnets {
        config["prevResult"] = call_ptp("ADD", agent, host, pod, subnets)?;
        config["chained"] = true.into();
    }
    let result = call_plugin("ADD", agent, host, pod, &programs.cni(), config)?;
    let failed = || DeploymentError::Failed {
        program: "landbridge-cni".to_owned(),
        output: format!("no address in {result}"),
    };
    let result = CniResult::deserialize(&result).map_err(|_| failed())?;
    let addresses = result
        .ips
        .iter()
        .map(|ip| ip.address.split('/').next()?.parse().ok());
    let addresses: Option<Vec<IpAddr>> = addresses.collect();
    addresses.filter(|all| !all.is_empty()).ok_or_else(failed)
}

/// Deletes the interface of a pod. Chained plugins are called in reverse order, as a runtime does.
pub(super) fn delete_interface(
    agent: &Agent,
    host: &Host,
    programs: &Programs,
    pod: &Pod,
) -> Result<(), DeploymentError> {
    let is_chained = agent.chained_subnets.is_some();
    let config =
        json!({ "type": "landbridge-cni", "agentSocket": agent.socket, "chained": is_chained });
    call_plugin("DEL", agent, host, pod, &programs.cni(), config)?;

    if let Some(subnets) = &agent.chained_subnets {
        call_ptp("DEL", agent, host, pod, subnets)?;
    }
    Ok(())
}

/// Runs one operation of the reference plugin `ptp`, which takes pod IPs from `subnets`.
fn call_ptp(
    operation: &str,
    agent: &Agent,
    host: &Host,
    pod: &Pod,
    subnets: &[String; 2],
) -> Result<Value, DeploymentError> {
    let ranges = subnets
        .each_ref()
        .map(|subnet| json!([{ "subnet": subnet }]));
    let routes = json!([{ "dst": "0.0.0.0/0" }, { "dst": "::/0" }]);
    let ipam = json!({ "type": "host-local", "ranges": ranges, "routes": routes, "dataDir": agent.node.data_folder()? });

    let ptp = Path::new(REFERENCE_PLUGINS).join("ptp");
    let config = json!({ "type": "ptp", "ipam": ipam });
    call_plugin(operation, agent, host, pod, &ptp, config)
}

/// Runs one operation of a plugin, and returns its result.
fn call_plugin(
    operation: &str,
    agent: &Agent,
    host: &Host,
    pod: &Pod,
    plugin: &Path,
    mut config: Value,
) -> Result<Value, DeploymentError> {
    (config["cniVersion"], config["name"]) = ("1.0.0".into(), "landbridge".into());
    let mut command = agent.node.command(plugin)?;
    command
        .env("CNI_COMMAND", operation)
        .env("CNI_CONTAINERID", host.name())
        .env("CNI_NETNS", host.namespace_path())
        .env("CNI_IFNAME", "eth0")
        .env("CNI_PATH", plugin.parent().unwrap_or(Path::new("/")))
        .env(
            "CNI_ARGS",
            format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE={};K8S_POD_NAME={}",
                pod.metadata.namespace, pod.metadata.name
            ),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    // An agent that still loads its programs does not answer in time.
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let mut child = command
            .spawn()
            .map_err(DeploymentError::file("run", plugin))?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin
                .write_all(config.to_string().as_bytes())
                .map_err(DeploymentError::file("write to", plugin))?;
        }
        let output = child
            .wait_with_output()
            .map_err(DeploymentError::file("wait for", plugin))?;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() {
            return Ok(answer);
        }
        if answer["code"] != TRY_AGAIN_LATER || Instant::now() >= deadline {
            let program = format!(
                "{} {operation} for pod {}",
                plugin.display(),
                pod.metadata.name
            );
            let output =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            return Err(DeploymentError::Failed { program, output });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
