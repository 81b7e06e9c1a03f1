//! The control plane of Kubernetes: one process for each program, on a host of its own.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::pki::Pki;
use super::{Distribution, KubernetesPrograms, write};
use crate::deployment::run_to_end;
use crate::record::make_folder;
use crate::{
    ClusterAddresses, DeploymentError, Etcd, EtcdMember, Host, LabError, Process, Programs,
};

/// The same in every cluster. The second address is that of the cluster's DNS, see `dns.yaml`.
pub(super) const SERVICE_CIDRS: &str = "10.96.0.0/16,fd10:96::/112";
/// The addresses of the service `kubernetes`: the first of each range.
const SERVICE_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(std::net::Ipv4Addr::new(10, 96, 0, 1)),
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd10, 0x96, 0, 0, 0, 0, 0, 1)),
];
const START_TIMEOUT: Duration = Duration::from_mins(2);
/// Each check runs a program.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct ControlPlane {
    pub(super) host: Host,
    pub(super) pki: Pki,
    pub(super) api_server: SocketAddr,
    pub(super) kubeconfig: PathBuf,
    pub(super) pod_cidrs: String,
    pub(super) load_balancer_pool: String,
    programs: KubernetesPrograms,
    /// Killed in this order.
    processes: Vec<Process>,
    store: Etcd,
}

impl ControlPlane {
    /// Starts all programs, and waits until the API server is ready.
    pub(super) fn start(
        host: Host,
        addresses: ClusterAddresses,
        cluster: &str,
        landbridge: &Programs,
        programs: KubernetesPrograms,
        distribution: Option<Distribution>,
    ) -> Result<Self, DeploymentError> {
        let [ipv4, ipv6] = host
            .addresses()
            .expect("the control plane runs on a node of the lab");
        let folder = host.data_folder()?.join("kubernetes");
        make_folder(&folder)?;
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let pki = Pki::create(
            &folder,
            &[&[ipv4, ipv6, loopback][..], &SERVICE_ADDRESSES].concat(),
        )?;
        let api_server = SocketAddr::new(ipv4, 6443);
        let kubeconfig = folder.join("kubeconfig");
        write(
            &kubeconfig,
            pki.kubeconfig(cluster, &format!("https://{api_server}")),
        )?;

        let local = |port: u16| format!("http://127.0.0.1:{port}");
        let member = EtcdMember::new(local(2389), local(2390), folder.join("kvstore"));
        let mut store = member.spawn(host.command(landbridge.kvstore())?)?;
        store.wait_until_ready()?;

        let [ipv4, ipv6] = addresses.pod_cidrs();
        let pod_cidrs = format!("{ipv4},{ipv6}");
        let mut control_plane = Self {
            host,
            pki,
            api_server,
            kubeconfig,
            pod_cidrs,
            load_balancer_pool: addresses.load_balancer_pool(),
            programs,
            processes: Vec::new(),
            store,
        };
        control_plane.start_api_server(distribution)?;
        control_plane.wait_for_api_server()?;
        control_plane.start_controllers()?;
        Ok(control_plane)
    }

    fn start_api_server(
        &mut self,
        distribution: Option<Distribution>,
    ) -> Result<(), DeploymentError> {
        let mut command = self.host.command(self.programs.program("kube-apiserver"))?;
        let address = self.api_server.ip().to_string();
        let file = |name| self.pki.file(name);
        for (flag, name) in [
            ("--client-ca-file", "ca.crt"),
            ("--tls-cert-file", "apiserver.crt"),
            ("--tls-private-key-file", "apiserver.key"),
            ("--kubelet-client-certificate", "admin.crt"),
            ("--kubelet-client-key", "admin.key"),
            ("--service-account-key-file", "service-accounts.pub"),
            ("--service-account-signing-key-file", "service-accounts.key"),
        ] {
            command.arg(flag).arg(file(name));
        }
        command.args([
            "--etcd-servers",
            &self.store.endpoint,
            "--advertise-address",
            &address,
        ]);
        command.args([
            "--service-cluster-ip-range",
            SERVICE_CIDRS,
            "--authorization-mode",
            "RBAC",
        ]);
        command.args(["--service-account-issuer", "https://kubernetes.default.svc"]);
        command.args([
            "--kubelet-preferred-address-types",
            "InternalIP",
            "--allow-privileged",
        ]);
        if let Some(config) = distribution.and_then(Distribution::admission_config) {
            let path = self.folder().join("admission.json");
            write(&path, config.to_string())?;
            command.arg("--admission-control-config-file").arg(path);
        }
        self.spawn("kube-apiserver", command)
    }

    fn start_controllers(&mut self) -> Result<(), DeploymentError> {
        let mut controllers = self
            .host
            .command(self.programs.program("kube-controller-manager"))?;
        controllers.args([
            "--allocate-node-cidrs",
            "--service-cluster-ip-range",
            SERVICE_CIDRS,
        ]);
        controllers.args(["--cluster-cidr", &self.pod_cidrs]);
        controllers
            .arg("--service-account-private-key-file")
            .arg(self.pki.file("service-accounts.key"));
        controllers
            .arg("--root-ca-file")
            .arg(self.pki.file("ca.crt"));
        // How long a dead node stays Ready.
        controllers.args(["--node-monitor-grace-period", "20s"]);
        let scheduler = self.host.command(self.programs.program("kube-scheduler"))?;
        for (name, mut command) in [
            ("kube-controller-manager", controllers),
            ("kube-scheduler", scheduler),
        ] {
            command.arg("--kubeconfig").arg(&self.kubeconfig);
            command.args(["--leader-elect=false", "--bind-address", "127.0.0.1"]);
            self.spawn(name, command)?;
        }
        Ok(())
    }

    pub(super) fn url(&self) -> String {
        format!("https://{}", self.api_server)
    }

    pub(super) fn spawn(&mut self, name: &str, command: Command) -> Result<(), DeploymentError> {
        self.processes.push(self.host.spawn(name, command)?);
        Ok(())
    }

    /// The process that was started last.
    pub(super) fn last_process(&mut self) -> &mut Process {
        self.processes
            .last_mut()
            .expect("the API server is started first")
    }

    fn wait_for_api_server(&mut self) -> Result<(), DeploymentError> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let mut ready = self.kubectl(&["get", "--raw", "/readyz"])?;
            let Err(error) = run_to_end("kubectl get --raw /readyz", &mut ready) else {
                return Ok(());
            };
            let ended = self.last_process().wait(POLL_INTERVAL).is_ok();
            if ended || Instant::now() >= deadline {
                return Err(DeploymentError::NotReady {
                    reason: error.to_string(),
                    logs: self.log_tails(),
                });
            }
        }
    }

    pub(super) fn kubectl(&self, args: &[&str]) -> Result<Command, LabError> {
        let mut command = self.host.command(self.programs.program("kubectl"))?;
        command.env("KUBECONFIG", &self.kubeconfig).args(args);
        Ok(command)
    }

    /// Path and end of each log.
    pub(super) fn log_tails(&self) -> String {
        let processes = self.processes.iter().chain([&self.store.process]);
        processes
            .map(|process| super::log_tail(process.log_path()))
            .collect()
    }

    pub(super) fn folder(&self) -> &Path {
        self.kubeconfig
            .parent()
            .expect("the kubeconfig is in a folder")
    }
}
