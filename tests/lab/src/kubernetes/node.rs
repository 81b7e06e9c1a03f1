//! A node of Kubernetes: a host of the lab with its own mounts, processes and cgroups.
//!
//! ```text
//! <data of the host>/opt/etc/            configuration                    /opt/etc in the node
//!                   /opt/cni/            plugin and its configuration     /opt/cni
//!                   /opt/landbridge/     mount point of the programs
//!                   /opt/kubernetes/     mount point of the programs
//!                   /lib/                state of kubelet, containerd     /var/lib
//!                   /log/                logs, one for each program       /var/log
//! ```

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use serde_json::{Value, json};

use super::{Distribution, KubernetesPrograms, cgroups, image, write};
use crate::deployment::issue_certificate;
use crate::error::IoContext;
use crate::record::make_folder;
use crate::{DeploymentError, Host, LabError, LabName, Process, Programs, cgroup};

const FIRST_PROCESS: &str = include_str!("node/node.sh");
const DISTRIBUTIONS: &str = include_str!("node/distribution.sh");
const CONTAINERD_CONFIG: &str = include_str!("node/containerd.toml");
const KUBELET_CONFIG: &str = include_str!("node/kubelet.yaml");
const CNI_CONFIG: &str = include_str!("node/landbridge.conflist");

/// Shared by all nodes of a cluster.
#[derive(Clone, Debug)]
pub(super) struct NodeConfig {
    pub(super) lab: LabName,
    pub(super) landbridge: Programs,
    pub(super) kubernetes: KubernetesPrograms,
    pub(super) kubeconfig: String,
    pub(super) ca: String,
    pub(super) api_server: SocketAddr,
    pub(super) distribution: Option<Distribution>,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) host: Host,
    folder: PathBuf,
    config: NodeConfig,
    /// Environment variables of the agent. Without them, the node has no network for pods.
    agent: Vec<(String, String)>,
    /// `None` while the node is off.
    process: Option<Process>,
}

impl Node {
    /// Writes the files of a node that has never run.
    pub(super) fn install(host: Host, config: NodeConfig) -> Result<Self, DeploymentError> {
        let folder = host.data_folder()?;
        for name in [
            "opt/etc",
            "opt/cni/bin",
            "opt/cni/net.d",
            "opt/landbridge",
            "opt/kubernetes",
            "lib",
            "log",
        ] {
            make_folder(&folder.join(name))?;
        }
        let files = [
            ("node.sh", FIRST_PROCESS),
            ("opt/etc/distribution.sh", DISTRIBUTIONS),
            ("opt/etc/containerd.toml", CONTAINERD_CONFIG),
            ("opt/etc/kubelet.yaml", KUBELET_CONFIG),
            ("opt/etc/kubeconfig", &config.kubeconfig),
            ("opt/etc/ca.crt", &config.ca),
        ];
        for (path, content) in files {
            write(&folder.join(path), content)?;
        }
        image::write_busybox(&folder.join("opt/etc/images.tar"))?;

        // Talos and kind come with the loopback plugin. k3s without Flannel and RKE2 have no plugins.
        if let Some(Distribution::Talos | Distribution::Kind) = config.distribution {
            let plugin = Path::new(crate::requirement::REFERENCE_PLUGINS).join("loopback");
            fs::copy(&plugin, folder.join("opt/cni/bin/loopback"))
                .map_err(DeploymentError::file("copy", &plugin))?;
        }

        Ok(Self {
            host,
            folder,
            config,
            agent: Vec::new(),
            process: None,
        })
    }

    /// Adds Landbridge to the programs of the node. `apiserver_data` is the data directory of its apiserver.
    pub(super) fn install_agent(
        &mut self,
        cluster: &str,
        cluster_id: u8,
        store: &str,
        apiserver_data: &Path,
        more_settings: &[(&str, &str)],
    ) -> Result<(), DeploymentError> {
        let plugin = self.folder.join("opt/cni/bin/landbridge-cni");
        fs::copy(self.config.landbridge.cni(), &plugin)
            .map_err(DeploymentError::file("write", &plugin))?;
        write(
            &self.folder.join("opt/cni/net.d/landbridge.conflist"),
            CNI_CONFIG,
        )?;
        self.use_internal_loopback()?;

        let certificates = self.folder.join("opt/etc/certificates");
        issue_certificate(
            &self.config.landbridge,
            apiserver_data,
            self.host.name(),
            &certificates,
        )?;
        let settings = [
            ("CLUSTER", cluster),
            ("CLUSTER_ID", &cluster_id.to_string()),
            ("NODE", self.host.name()),
            ("KVSTORE_ENDPOINTS", store),
            ("TLS_CA", "/opt/etc/certificates/ca.crt"),
            ("TLS_CERT", "/opt/etc/certificates/client.crt"),
            ("TLS_KEY", "/opt/etc/certificates/client.key"),
            ("UPLINK", "eth0"),
            // As in the Helm chart.
            ("KUBE_PROXY_PORTS", "true"),
        ];
        let variable =
            |(name, value): (&str, &str)| (format!("LANDBRIDGE_AGENT_{name}"), value.to_owned());
        self.agent = settings
            .iter()
            .chain(more_settings)
            .copied()
            .map(variable)
            .collect();
        Ok(())
    }

    /// Adds the reference plugins, for pods with addresses of `pod_cidrs`. The node then also runs kube-proxy.
    pub(super) fn install_reference_plugins(
        &self,
        pod_cidrs: &[String],
        is_routed: bool,
    ) -> Result<(), DeploymentError> {
        for name in ["bridge", "host-local", "portmap"] {
            let plugin = self.config.kubernetes.program(name);
            fs::copy(&plugin, self.folder.join("opt/cni/bin").join(name))
                .map_err(DeploymentError::file("copy", &plugin))?;
        }
        self.use_internal_loopback()?;
        let ranges: Vec<Value> = pod_cidrs
            .iter()
            .map(|cidr| json!([{ "subnet": cidr }]))
            .collect();
        let routes = json!([{ "dst": "0.0.0.0/0" }, { "dst": "::/0" }]);
        let mut first = if is_routed {
            let ptp = Path::new(crate::requirement::REFERENCE_PLUGINS).join("ptp");
            fs::copy(&ptp, self.folder.join("opt/cni/bin/ptp"))
                .map_err(DeploymentError::file("copy", &ptp))?;
            json!({ "type": "ptp" })
        } else {
            json!({
                "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
                "ipMasq": true, "ipMasqBackend": "nftables",
            })
        };
        first["ipam"] = json!({ "type": "host-local", "ranges": ranges, "routes": routes });
        let config = json!({ "cniVersion": "1.0.0", "name": "reference", "plugins": [
            first,
            { "type": "portmap", "capabilities": { "portMappings": true } },
        ] });
        Ok(write(
            &self.folder.join("opt/cni/net.d/reference.conflist"),
            config.to_string(),
        )?)
    }

    /// Lets containerd work without a loopback plugin. By default, it needs one.
    fn use_internal_loopback(&self) -> Result<(), LabError> {
        let config = format!("{CONTAINERD_CONFIG}use_internal_loopback = true\n");
        write(&self.folder.join("opt/etc/containerd.toml"), config)
    }

    /// Starts the node, or starts it again after [`Node::power_off`].
    pub(super) fn power_on(&mut self) -> Result<(), DeploymentError> {
        let mut groups = Vec::new();
        for group in self.cgroups() {
            cgroups::create(&group)?;
            groups.push(procs(&group)?);
        }
        let own = self.host.leaf_cgroup.join("init");
        cgroup::create(&own)?;

        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--kill-child",
        ]);
        command
            .arg("bash")
            .arg(self.folder.join("node.sh"))
            .arg(&self.folder);
        let [ipv4, ipv6] = self.host.addresses().expect("nodes have addresses");
        command
            .env("NODE", self.host.name())
            .env("NODE_ADDRESSES", format!("{ipv4},{ipv6}"));
        command.env("LANDBRIDGE_PROGRAMS", self.config.landbridge.folder());
        command.env("KUBERNETES_PROGRAMS", self.config.kubernetes.folder());
        command.envs(self.agent.iter().map(|(name, value)| (name, value)));
        if let Some(distribution) = self.config.distribution {
            command.env("DISTRIBUTION", distribution.name());
            command.env("API_SERVER", self.config.api_server.to_string());
            if let Some(port) = distribution.local_api_port() {
                command.env("LOCAL_API_PORT", port.to_string());
            }
        }
        enter_before_exec(&mut command, &self.host, groups, Some(procs(&own)?));
        self.process = Some(self.host.spawn("node", command)?);
        Ok(())
    }

    /// Kills all processes of the node at once. Its files stay, and so do routes and interfaces of the host.
    pub(super) fn power_off(&mut self) -> Result<(), LabError> {
        self.host.kill()?;
        self.process = None;
        self.cgroups()
            .iter()
            .try_for_each(|group| cgroups::remove(group))
    }

    /// Returns a command that runs in the node, as if it were one of its system services.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Result<Command, LabError> {
        let off = || LabError::Io {
            action: format!("find the first process of node {}", self.host.name()),
            source: io::ErrorKind::NotFound.into(),
        };
        let process = self.process.as_ref().ok_or_else(off)?.id();
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &process.to_string(),
            "--mount",
            "--uts",
            "--ipc",
            "--cgroup",
        ]);
        command
            .arg(format!("--pid=/proc/{process}/ns/pid_for_children"))
            .arg("--")
            .arg(program);
        let mut groups = Vec::new();
        for group in self.cgroups().iter().skip(1) {
            groups.push(procs(group)?);
        }
        groups.push(procs(&self.host.leaf_cgroup.join("init"))?);
        enter_before_exec(&mut command, &self.host, groups, None);
        Ok(command)
    }

    /// Path and end of each log.
    pub(super) fn log_tails(&self) -> String {
        let first_process = self
            .process
            .iter()
            .map(|process| process.log_path().to_owned());
        let programs = fs::read_dir(self.folder.join("log"))
            .into_iter()
            .flatten()
            .flatten();
        let programs = programs.map(|entry| entry.path());
        let logs =
            programs.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
        first_process
            .chain(logs)
            .map(|path| super::log_tail(&path))
            .collect()
    }

    /// The cgroup that is the node's root in each hierarchy, that of cgroup v2 first.
    fn cgroups(&self) -> Vec<PathBuf> {
        let v1 = cgroups::v1_lab_folders(&self.config.lab)
            .into_iter()
            .map(|lab| lab.join(self.host.name()));
        [self.host.leaf_cgroup.clone()]
            .into_iter()
            .chain(v1)
            .collect()
    }
}

fn procs(group: &Path) -> Result<File, LabError> {
    let path = group.join("cgroup.procs");
    OpenOptions::new()
        .write(true)
        .open(&path)
        .context(|| format!("open {}", path.display()))
}

/// Moves the process into the host's network and into `groups`. With `inner`, makes these groups the roots of a
/// new cgroup namespace, and moves on to a group below the root.
#[expect(
    unsafe_code,
    reason = "few functions may be called between fork and exec"
)]
fn enter_before_exec(
    command: &mut Command,
    host: &Host,
    mut groups: Vec<File>,
    mut inner: Option<File>,
) {
    let network = host.namespace.fd();
    let enter = move || -> io::Result<()> {
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
        for group in &mut groups {
            group.write_all(b"0")?;
        }
        if let Some(inner) = &mut inner {
            // SAFETY: the child has one thread, which shares nothing that a cgroup namespace changes.
            unsafe { unshare_unsafe(UnshareFlags::NEWCGROUP) }?;
            inner.write_all(b"0")?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls. None of them allocates or takes a lock.
    unsafe { command.pre_exec(enter) };
}
