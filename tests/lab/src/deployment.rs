//! Runs Landbridge on a cluster of a lab, and plays the kubelet for its pods.
//!
//! ```text
//! node a1:  landbridge-apiserver ◄── manifests/ ◄── this process as the kubelet: reads pods, calls
//!           landbridge-agent                        landbridge-cni, runs containers, writes the status
//! node a2:  landbridge-agent                        A cluster of three nodes has three apiservers.
//! ```
//!
//! All programs end when the [`Deployment`] is dropped. Their files, BPF maps and routes stay until the lab
//! is removed, so that a killed cluster can restart as after a power failure.

mod apiserver;
mod error;
mod kubelet;
mod manifest;
mod programs;

pub use error::DeploymentError;
pub use kubelet::RunningPod;
pub use programs::Programs;
pub(crate) use programs::run_to_end;

use serde_json::json;

use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use self::apiserver::Apiserver;
use crate::error::last_lines;
use crate::{ClusterAddresses, Host, Lab, Process};

/// Longest time until a program is ready.
const START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Agents get the name of their node from the environment, which can be changed before a restart.
const NODE_NAME_VARIABLE: &str = "LANDBRIDGE_AGENT_NODE";
const CLUSTER_NAME_VARIABLE: &str = "LANDBRIDGE_AGENT_CLUSTER";

/// A cluster of a lab that runs Landbridge. Dropping this ends all its programs, except after
/// [`Deployment::leave_running`].
#[derive(Debug)]
pub struct Deployment {
    cluster: String,
    /// The folder from which all apiservers read manifests.
    manifests: PathBuf,
    apiservers: Vec<Apiserver>,
    agents: Vec<Agent>,
    pods: Vec<RunningPod>,
}

/// Flags for the programs of a cluster, besides those of the lab.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flags<'a> {
    pub agents: &'a [&'a str],
    pub apiservers: &'a [&'a str],
}

#[derive(Debug)]
struct Agent {
    node: Host,
    socket: PathBuf,
    process: Process,
    /// With `--chained`: where the plugin `ptp` gets the addresses of pods.
    chained_subnets: Option<[String; 2]>,
}

impl Deployment {
    /// Starts Landbridge on the nodes of `cluster`, and then the pods in `manifests`, a folder with YAML
    /// files.
    ///
    /// The lab needs enough pods, with [`PodWiring::Unwired`](crate::PodWiring::Unwired). The folder is
    /// copied, and the status of pods is written to the copy.
    ///
    /// # Errors
    /// [`DeploymentError`], with the end of the log of the failed program.
    ///
    /// # Panics
    /// Never, because the nodes of a lab have addresses.
    pub fn start(
        lab: &Lab,
        cluster: &str,
        programs: &Programs,
        manifests: &Path,
    ) -> Result<Self, DeploymentError> {
        Self::start_with(lab, cluster, programs, manifests, Flags::default())
    }

    /// [`Deployment::start`] with further flags.
    ///
    /// # Errors
    /// As [`Deployment::start`].
    ///
    /// # Panics
    /// Never, because the nodes of a lab have addresses.
    pub fn start_with(
        lab: &Lab,
        cluster: &str,
        programs: &Programs,
        manifests: &Path,
        flags: Flags<'_>,
    ) -> Result<Self, DeploymentError> {
        let spec = lab.spec().clusters.iter().find(|spec| spec.name == cluster);
        let spec = spec.ok_or_else(|| DeploymentError::NoSuchCluster(cluster.to_owned()))?;
        let nodes: Vec<Host> = (1..=spec.nodes)
            .map(|number| lab.host(&format!("{cluster}{number}")))
            .collect::<Result<_, _>>()?;
        let first = nodes
            .first()
            .ok_or_else(|| DeploymentError::NoSuchCluster(cluster.to_owned()))?;

        let manifests_copy = first.data_folder()?.join("manifests");
        let manifests = manifest::read(manifests)?;
        manifest::write_all(&manifests, &manifests_copy)?;
        let apiservers = apiserver::start_all(
            &nodes,
            lab.spec(),
            spec,
            programs,
            &manifests_copy,
            flags.apiservers,
        )?;

        let stores = apiservers
            .iter()
            .map(|replica| replica.url.as_str())
            .collect::<Vec<_>>()
            .join(",");
        let data = &apiservers[0].data;
        let start = |(node, number)| {
            let certificates = agent_certificate(node, programs, data)?;
            let mut command = agent_command(node, cluster, spec.id(), programs, &certificates)?;
            command
                .args(["--kvstore-endpoint", &stores])
                .args(flags.agents);
            let pod_cidrs = ClusterAddresses::of(spec).node(number).pod_cidrs();
            let chained_subnets = flags
                .agents
                .contains(&"--chained")
                .then(|| pod_cidrs.map(|cidr| cidr.to_string()));
            Ok::<_, DeploymentError>(Agent {
                chained_subnets,
                ..Agent::start(node, command)?
            })
        };
        let agents: Vec<Agent> = nodes.iter().zip(1..).map(start).collect::<Result<_, _>>()?;
        let mut deployment = Self {
            cluster: cluster.to_owned(),
            manifests: manifests_copy,
            apiservers,
            agents,
            pods: Vec::new(),
        };
        for agent in &mut deployment.agents {
            wait_for_socket(&mut agent.process, "landbridge-agent", &agent.socket)?;
        }
        deployment.pods = kubelet::run_pods(
            lab,
            &deployment.agents,
            programs,
            &manifests,
            &deployment.manifests,
        )?;
        Ok(deployment)
    }

    /// Lets all programs run until the lab is removed, also when this process ends.
    pub fn leave_running(self) {
        std::mem::forget(self);
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The socket of the cluster's admin API. With several replicas, it is that of the last one.
    ///
    /// # Panics
    /// Never, because a cluster has an apiserver.
    pub fn admin_socket(&self) -> PathBuf {
        self.apiservers
            .last()
            .expect("a cluster has an apiserver")
            .admin_socket()
    }

    /// The data directory of the first apiserver. Certificates are in `pki`.
    pub fn data(&self) -> &Path {
        &self.apiservers[0].data
    }

    /// All pods, in the order of their manifests.
    pub fn pods(&self) -> &[RunningPod] {
        &self.pods
    }

    /// Finds a pod by its name.
    ///
    /// # Errors
    /// [`DeploymentError::NoSuchPod`] if the cluster runs none with this name.
    pub fn pod(&self, name: &str) -> Result<&RunningPod, DeploymentError> {
        let missing = || DeploymentError::NoSuchPod {
            cluster: self.cluster.clone(),
            pod: name.to_owned(),
        };
        self.pods
            .iter()
            .find(|pod| pod.name() == name)
            .ok_or_else(missing)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Host> {
        self.agents.iter().map(|agent| &agent.node)
    }

    /// Adds or replaces a manifest of the cluster. Does not run pods in it.
    ///
    /// # Errors
    /// [`DeploymentError`] if it cannot be written.
    pub fn apply(&self, name: &str, manifest: &str) -> Result<(), DeploymentError> {
        manifest::write_one(name, manifest, &self.manifests)
    }

    /// Declares a pod without labels on the first node, and connects an unused host of that node as the pod. Returns its addresses.
    ///
    /// # Errors
    /// [`DeploymentError`] if the manifest cannot be written, or the CNI plugin fails.
    pub fn add_pod(
        &self,
        programs: &Programs,
        host: &Host,
        namespace: &str,
        name: &str,
    ) -> Result<Vec<IpAddr>, DeploymentError> {
        let agent = &self.agents[0];
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"nodeName": agent.node.name(), "containers": [{"name": "main", "image": "none"}]},
        });
        self.apply(name, &pod.to_string())?;
        let addresses = self.connect_pod(programs, host, namespace, name)?;

        let pod_ips: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        pod["status"] = json!({"phase": "Running", "podIPs": pod_ips});
        self.apply(name, &pod.to_string())?;
        Ok(addresses)
    }

    /// Connects an unused host of the first node as a pod that a manifest already declares. Returns its addresses.
    ///
    /// # Errors
    /// [`DeploymentError`] if the CNI plugin fails.
    pub fn connect_pod(
        &self,
        programs: &Programs,
        host: &Host,
        namespace: &str,
        name: &str,
    ) -> Result<Vec<IpAddr>, DeploymentError> {
        let pod = manifest::Pod::named(namespace, name);
        kubelet::add_interface(&self.agents[0], host, programs, &pod)
    }

    /// Disconnects a pod of the first node, and deletes the manifest with its name.
    ///
    /// # Errors
    /// [`DeploymentError`] if the CNI plugin fails, or there is no such manifest.
    pub fn remove_pod(
        &self,
        programs: &Programs,
        host: &Host,
        namespace: &str,
        name: &str,
    ) -> Result<(), DeploymentError> {
        kubelet::delete_interface(
            &self.agents[0],
            host,
            programs,
            &manifest::Pod::named(namespace, name),
        )?;
        self.delete(name)
    }

    /// Deletes a manifest of [`Self::apply`], and so its objects.
    ///
    /// # Errors
    /// [`DeploymentError`] if there is no such file.
    pub fn delete(&self, name: &str) -> Result<(), DeploymentError> {
        manifest::delete_one(name, &self.manifests)
    }

    /// Kills all apiservers (SIGKILL) and starts them again.
    ///
    /// # Errors
    /// [`DeploymentError`] if one does not become ready.
    pub fn restart_apiserver(&mut self) -> Result<(), DeploymentError> {
        // One alone would wait for the others.
        self.apiservers
            .iter_mut()
            .try_for_each(|replica| replica.process.restart())?;
        self.apiservers
            .iter_mut()
            .try_for_each(Apiserver::wait_until_ready)
    }

    /// Kills the apiserver on a node (SIGKILL), which may then be started with [`Self::restart_replica`].
    ///
    /// # Errors
    /// [`DeploymentError`] if the node has none.
    pub fn kill_replica(&mut self, node: &str) -> Result<(), DeploymentError> {
        self.replica(node)?.process.kill()?;
        Ok(())
    }

    /// Starts the apiserver on a node again.
    ///
    /// # Errors
    /// [`DeploymentError`] if the node has none, or it does not become ready.
    pub fn restart_replica(&mut self, node: &str) -> Result<(), DeploymentError> {
        let replica = self.replica(node)?;
        replica.process.restart()?;
        replica.wait_until_ready()
    }

    /// Kills the apiserver on a node (SIGKILL), and starts it again with an empty disk that has only the CA.
    ///
    /// # Errors
    /// [`DeploymentError`] if the node has none, or it does not become ready.
    pub fn replace_disk(&mut self, node: &str) -> Result<(), DeploymentError> {
        self.kill_replica(node)?;
        let data = self.replica(node)?.data.clone();
        std::fs::remove_dir_all(&data).map_err(DeploymentError::file("delete", &data))?;
        if let Some(other) = self.apiservers.iter().find(|replica| replica.data != data) {
            apiserver::copy_ca(&other.data.join("pki"), &data.join("pki"))?;
        }
        self.restart_replica(node)
    }

    fn replica(&mut self, node: &str) -> Result<&mut Apiserver, DeploymentError> {
        let missing = || DeploymentError::NoSuchNode {
            cluster: self.cluster.clone(),
            node: node.to_owned(),
        };
        self.apiservers
            .iter_mut()
            .find(|replica| replica.node.name() == node)
            .ok_or_else(missing)
    }

    /// Kills the only apiserver (SIGKILL), deletes all data of its store, and starts it again.
    ///
    /// # Errors
    /// [`DeploymentError`] if the data cannot be deleted, or the apiserver does not become ready.
    pub fn lose_store(&mut self) -> Result<(), DeploymentError> {
        let [apiserver] = &mut self.apiservers[..] else {
            return Err(DeploymentError::NoSuchCluster(format!(
                "{} with one apiserver",
                self.cluster
            )));
        };
        apiserver.process.kill()?;
        let store = apiserver.data.join("store");
        std::fs::remove_dir_all(&store).map_err(DeploymentError::file("delete", &store))?;
        self.restart_apiserver()
    }

    /// Kills the agent of the node at `index` (SIGKILL) and starts it again.
    ///
    /// # Errors
    /// [`DeploymentError`] if there is no such node, or the agent does not become ready.
    pub fn restart_agent(&mut self, index: usize) -> Result<(), DeploymentError> {
        let missing = || DeploymentError::NoSuchNode {
            cluster: self.cluster.clone(),
            node: index.to_string(),
        };
        let agent = self.agents.get_mut(index).ok_or_else(missing)?;
        agent.process.restart()?;
        wait_for_socket(&mut agent.process, "landbridge-agent", &agent.socket)
    }

    /// Restarts the agent of the first node as the agent of the Node `name`, with a new certificate from the current CA.
    ///
    /// # Errors
    /// [`DeploymentError`] if the certificate cannot be issued, or the agent does not become ready.
    pub fn register_first_node(
        &mut self,
        programs: &Programs,
        name: &str,
    ) -> Result<(), DeploymentError> {
        let folder = self.agents[0].node.data_folder()?.join("certificates");
        issue_certificate(programs, self.data(), name, &folder)?;

        self.agents[0].process.set_env(NODE_NAME_VARIABLE, name);
        self.restart_agent(0)
    }

    /// Restarts all apiservers at once, and renames the cluster from `old_name` to `new_name`. Each
    /// agent gets the new name and a new certificate at its next restart.
    ///
    /// # Errors
    /// [`DeploymentError`] if an apiserver refuses the name, or a certificate cannot be issued.
    pub fn rename(
        &mut self,
        programs: &Programs,
        old_name: &str,
        new_name: &str,
    ) -> Result<(), DeploymentError> {
        for replica in &mut self.apiservers {
            let process = &mut replica.process;
            process.kill()?;
            process.set_env(apiserver::CLUSTER_NAME_VARIABLE, new_name);
            process.set_env("LANDBRIDGE_APISERVER_PREVIOUS_NAME", old_name);
        }
        self.restart_apiserver()?;

        for agent in &self.agents {
            agent_certificate(&agent.node, programs, self.data())?;
        }
        self.set_agent_env(CLUSTER_NAME_VARIABLE, new_name);
        Ok(())
    }

    /// Changes a setting for the next restart of each agent.
    pub fn set_agent_env(&mut self, name: &str, value: &str) {
        for agent in &mut self.agents {
            agent.process.set_env(name, value);
        }
    }

    /// Kills all processes on the nodes and in the pods of the cluster.
    ///
    /// # Errors
    /// [`DeploymentError::Lab`] if a process does not end in time.
    pub fn kill(&self) -> Result<(), DeploymentError> {
        for agent in &self.agents {
            agent.node.kill()?;
        }
        Ok(())
    }

    /// Starts all programs again after [`Deployment::kill`], including those of pods.
    ///
    /// # Errors
    /// [`DeploymentError`] if one does not become ready.
    pub fn restart(&mut self) -> Result<(), DeploymentError> {
        self.restart_apiserver()?;
        for index in 0..self.agents.len() {
            self.restart_agent(index)?;
        }
        for pod in &mut self.pods {
            pod.restart()?;
        }
        Ok(())
    }

    /// Returns the logs of all agents, one after the other.
    pub fn agent_logs(&self) -> String {
        self.agents
            .iter()
            .map(|agent| agent.process.log())
            .collect()
    }

    /// The last lines of each program's log, to show with an error.
    pub fn log_tails(&self) -> String {
        let agents = self
            .agents
            .iter()
            .map(|agent| (agent.node.name(), &agent.process));
        let apiservers = self
            .apiservers
            .iter()
            .map(|replica| ("apiserver", &replica.process));
        let processes = apiservers.chain(agents);
        let tails: Vec<String> = processes
            .map(|(name, process)| {
                format!("{}, {name}:\n{}", self.cluster, last_lines(&process.log()))
            })
            .collect();
        tails.join("\n")
    }
}

impl Agent {
    fn start(node: &Host, command: Command) -> Result<Self, DeploymentError> {
        let process = node.spawn("agent", command)?;
        Ok(Self {
            node: node.clone(),
            socket: node.data_folder()?.join("agent.sock"),
            process,
            chained_subnets: None,
        })
    }
}

/// Issues the certificate of a node's agent. Returns its folder.
fn agent_certificate(
    node: &Host,
    programs: &Programs,
    apiserver_data: &Path,
) -> Result<PathBuf, DeploymentError> {
    let folder = node.data_folder()?.join("certificates");
    issue_certificate(programs, apiserver_data, node.name(), &folder)?;
    Ok(folder)
}

/// Returns the command that starts the agent of a node. It lacks the addresses of the store.
fn agent_command(
    node: &Host,
    cluster: &str,
    cluster_id: u8,
    programs: &Programs,
    certificates: &Path,
) -> Result<Command, DeploymentError> {
    let data = node.data_folder()?;
    let mut command = node.command(programs.agent())?;
    command.args(["--cluster-id", &cluster_id.to_string()]);
    command.env(CLUSTER_NAME_VARIABLE, cluster);
    command.env(NODE_NAME_VARIABLE, node.name());
    command.arg("--tls-ca").arg(certificates.join("ca.crt"));
    command
        .arg("--tls-cert")
        .arg(certificates.join("client.crt"));
    command
        .arg("--tls-key")
        .arg(certificates.join("client.key"));
    command
        .arg("--socket")
        .arg(data.join("agent.sock"))
        .arg("--state-dir")
        .arg(data.join("agent"));
    command
        .arg("--bpf-dir")
        .arg(node.bpf_folder()?)
        .arg("--cgroup")
        .arg(node.cgroup());
    command.arg("--hubble-socket").arg(data.join("hubble.sock"));
    Ok(command)
}

/// Writes the certificate of a node's agent into the folder `out`.
pub(crate) fn issue_certificate(
    programs: &Programs,
    apiserver_data: &Path,
    node: &str,
    out: &Path,
) -> Result<(), DeploymentError> {
    let mut issue = Command::new(programs.apiserver());
    issue
        .arg("certificate")
        .arg("--data-dir")
        .arg(apiserver_data);
    issue
        .args(["--user", &format!("agent-{node}")])
        .arg("--out")
        .arg(out);
    run_to_end("landbridge-apiserver certificate", &mut issue).map(drop)
}

/// Waits until `process` accepts connections on `socket`.
pub(crate) fn wait_for_socket(
    process: &mut Process,
    name: &str,
    socket: &Path,
) -> Result<(), DeploymentError> {
    let deadline = Instant::now() + START_TIMEOUT;
    while UnixStream::connect(socket).is_err() {
        if process.wait(POLL_INTERVAL).is_ok() || Instant::now() >= deadline {
            return Err(DeploymentError::unresponsive(name, socket, &process.log()));
        }
    }
    Ok(())
}
