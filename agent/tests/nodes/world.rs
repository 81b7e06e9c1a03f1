//! A cluster `a` with two nodes. Its store is an etcd that the test fills instead of an apiserver.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use landbridge_kvstore_schema::{
    AddressType, Capabilities, ClusterConfig, ClusterId, ClusterName, HostPort, Identity,
    IpIdentityPair, IpOrPrefix, Keyspace, Label, Labels, LandbridgeRecord, LocalPod, MaxClusters,
    NamespacedName, Node, NodeAddress, NumericIdentity, ObjectName, Origin, Protocol, RateLimits,
    RecordName, cluster_config_key,
};
use landbridge_lab::{Etcd, Host, Lab, LabName, LabSpec, PodWiring, Process, wait_until};
use serde_json::Value;

/// Longest time that an agent may take to end.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of etcdctl.
const TIMEOUT: &str = "30s";
/// The namespace of all pods.
const NAMESPACE: &str = "shop";

pub(crate) struct World {
    pub(crate) lab: Lab,
    pub(crate) etcd: Etcd,
}

pub(crate) struct Agent {
    pub(crate) process: Process,
    pub(crate) node: Host,
    pub(crate) socket: PathBuf,
    /// CNI version and name of the network in calls of the plugin.
    pub(crate) network: (&'static str, &'static str),
}

pub(crate) fn v4(address: &str) -> Ipv4Addr {
    address.parse().unwrap()
}

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn cluster() -> ClusterName {
    ClusterName::new("a").unwrap()
}

fn origin() -> Origin {
    let cluster_id = ClusterId::new(1, MaxClusters::Of255).unwrap();
    Origin {
        keyspace: Keyspace::state(cluster()),
        cluster_id,
    }
}

impl World {
    /// Starts two nodes with two pods each. The pods have no network yet. The store has the cluster and the
    /// nodes.
    pub(crate) fn start(stem: &str) -> Self {
        Self::start_with(stem, 2, false)
    }

    /// Starts the nodes `a1` to `a<nodes>`.
    pub(crate) fn start_nodes(stem: &str, nodes: u8) -> Self {
        Self::start_with(stem, nodes, false)
    }

    /// Starts the same nodes without IPv4 addresses, except for that of the loopback interface.
    pub(crate) fn start_without_ipv4(stem: &str) -> Self {
        Self::start_with(stem, 2, true)
    }

    fn start_with(stem: &str, nodes: u8, is_ipv6: bool) -> Self {
        let spec = LabSpec::new(LabName::unique(stem).unwrap())
            .with_clusters(1, nodes, 2)
            .with_pods(PodWiring::Unwired);
        let lab = Lab::start(if is_ipv6 { spec.without_ipv4() } else { spec }).unwrap();
        let etcd = Etcd::start_on(&lab.host("a1").unwrap()).unwrap();
        let world = Self { lab, etcd };
        world.publish_cluster(nodes);
        world
    }

    /// Returns the address of a node.
    pub(crate) fn address(&self, node: &str) -> IpAddr {
        self.host(node).address().unwrap()
    }

    pub(crate) fn host(&self, name: &str) -> Host {
        self.lab.host(name).unwrap()
    }

    fn etcdctl(&self, args: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = self.host("a1").command("etcdctl").unwrap();
        command
            .env("ETCDCTL_API", "3")
            .args([
                "--endpoints",
                &self.etcd.endpoint,
                "--command-timeout",
                TIMEOUT,
                "--dial-timeout",
                TIMEOUT,
            ])
            .args(args);
        let output = command.output().unwrap();
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(String::from_utf8(output.stderr).unwrap())
        }
    }

    pub(crate) fn put(&self, key: &str, value: Vec<u8>) {
        self.etcdctl(&["put", "--", key, &String::from_utf8(value).unwrap()])
            .unwrap();
    }

    pub(crate) fn delete(&self, key: &str) {
        assert_eq!(self.etcdctl(&["del", key]).unwrap(), b"1\n", "{key}");
    }

    /// Returns the value of a key, if it exists.
    pub(crate) fn get(&self, key: &str) -> Option<Vec<u8>> {
        let value = self.etcdctl(&["get", "--print-value-only", key]).unwrap();
        value
            .strip_suffix(b"\n")
            .filter(|value| !value.is_empty())
            .map(<[u8]>::to_vec)
    }

    fn publish_cluster(&self, nodes: u8) {
        let config = ClusterConfig {
            id: origin().cluster_id,
            capabilities: Capabilities::default(),
        };
        self.put(&cluster_config_key(&cluster()), config.encode());
        for number in 1..=nodes {
            let node = &format!("a{number}");
            let addresses = self.host(node).node_addresses().unwrap();
            self.publish_node(
                node,
                &addresses.pod_cidrs()[usize::from(self.address(node).is_ipv6())].to_string(),
            );
        }
    }

    /// Publishes a node. `pod_cidrs` is a comma-separated list.
    pub(crate) fn publish_node(&self, node: &str, pod_cidrs: &str) {
        let ip = self.address(node);
        let record = Node {
            addresses: vec![NodeAddress {
                address_type: AddressType::InternalIp,
                ip,
            }],
            ipv4_pod_cidrs: pod_cidrs
                .split(',')
                .filter_map(|cidr| cidr.parse().ok())
                .collect(),
            ipv6_pod_cidrs: pod_cidrs
                .split(',')
                .filter_map(|cidr| cidr.parse().ok())
                .collect(),
            ..Node::new(name(node))
        };
        self.put(
            &origin().keyspace.key(&record.record_name()),
            record.encode(&origin()),
        );
    }

    /// Publishes a pod without an address, as the apiserver does first. The lab's pod `a1p1` is `shop/a1p1`.
    pub(crate) fn publish_pod(&self, pod: &str) {
        self.publish_pod_with(pod, RateLimits::default());
    }

    /// Publishes a pod together with its rate limits. They must be part of the first record,
    /// because the agent answers CNI ADD as soon as it knows the pod.
    fn publish_pod_with(&self, pod: &str, rate_limits: RateLimits) {
        let number = NumericIdentity(
            65_536 + 256 + u32::from(pod.as_bytes()[1]) * 256 + u32::from(pod.as_bytes()[3]),
        );
        let mut labels = Labels::default();
        labels.insert(Label::new("k8s", "app", pod).unwrap());
        let identity = Identity::new(&origin(), number, labels).unwrap();
        self.put(&origin().keyspace.key(&identity.name()), identity.encode());
        let record = LocalPod {
            node: name(&pod[..2]),
            identity: number.0,
            uid: String::new(),
            host_ports: Vec::new(),
            rate_limits,
            named_ports: Vec::new(),
            labels: BTreeMap::new(),
        };
        let pod = NamespacedName::new(NAMESPACE, pod).unwrap();
        self.put(&LocalPod::key(&pod).to_string(), record.encode());
    }

    /// Publishes host ports that lead to the port 8080 of a pod.
    pub(crate) fn publish_host_ports(&self, pod: &str, ports: &[(Protocol, u16)]) {
        let host_port = |(protocol, port): &(Protocol, u16)| HostPort {
            address: None,
            host_port: NonZeroU16::new(*port).unwrap(),
            container_port: NonZeroU16::new(crate::sockets::PORT).unwrap(),
            protocol: *protocol,
        };
        self.change_pod(pod, |record| {
            record.host_ports = ports.iter().map(host_port).collect();
        });
    }

    pub(crate) fn change_pod(&self, pod: &str, change: impl FnOnce(&mut LocalPod)) {
        let key = LocalPod::key(&NamespacedName::new(NAMESPACE, pod).unwrap()).to_string();
        let mut record = LocalPod::decode(&key, &self.get(&key).unwrap()).unwrap();
        change(&mut record);
        self.put(&key, record.encode());
    }

    /// Publishes the address of a pod, as the apiserver does when the pod's status has it.
    pub(crate) fn publish_address(&self, pod: &str, address: IpAddr) {
        let key = LocalPod::key(&NamespacedName::new(NAMESPACE, pod).unwrap()).to_string();
        let identity = LocalPod::decode(&key, &self.get(&key).unwrap())
            .unwrap()
            .identity;
        let record = IpIdentityPair {
            ip: IpOrPrefix::address(address),
            host_ip: Some(self.address(&pod[..2])),
            identity: NumericIdentity(identity),
            encryption_key: 0,
            metadata: String::new(),
            namespace: NAMESPACE.to_owned(),
            pod_name: pod.to_owned(),
            service_account: String::new(),
            named_ports: Vec::new(),
            pod_labels: [].into(),
            is_in_pod_cidr: false,
        };
        self.put(
            &origin().keyspace.key(&RecordName::Ip(record.ip)),
            record.encode(),
        );
    }

    /// Deletes the record of a pod's address.
    pub(crate) fn withdraw_address(&self, address: IpAddr) {
        self.delete(
            &origin()
                .keyspace
                .key(&RecordName::Ip(IpOrPrefix::address(address))),
        );
    }

    /// Returns the command that starts the agent of a node.
    pub(crate) fn agent_command(&self, node: &Host) -> Command {
        let data = node.data_folder().unwrap();
        let mut command = node
            .command(env!("CARGO_BIN_EXE_landbridge-agent"))
            .unwrap();
        command.args(["--cluster", "a", "--cluster-id", "1", "--node", node.name()]);
        command.args(["--kvstore-endpoint", &self.etcd.endpoint, "--log", "info"]);
        command.arg("--socket").arg(data.join("agent.sock"));
        command.arg("--state-dir").arg(data.join("agent"));
        command.arg("--bpf-dir").arg(node.bpf_folder().unwrap());
        command.arg("--cgroup").arg(node.cgroup());
        command.arg("--hubble-socket").arg(data.join("hubble.sock"));
        command
    }

    /// Starts the agent of a node and waits until it is ready.
    pub(crate) fn start_agent(&self, node: &str) -> Agent {
        self.start_agent_with(node, &[])
    }

    /// Starts an agent with further flags.
    pub(crate) fn start_agent_with(&self, node: &str, flags: &[&str]) -> Agent {
        let node = self.host(node);
        let mut command = self.agent_command(&node);
        command.args(flags);
        let process = node.spawn("agent", command).unwrap();
        let agent = Agent {
            process,
            socket: node.data_folder().unwrap().join("agent.sock"),
            node,
            network: ("1.1.0", "landbridge"),
        };
        agent.until_ready();
        agent
    }

    /// Connects a pod with the CNI plugin and publishes its address.
    pub(crate) fn add_pod(&self, agent: &Agent, pod: &str) -> Ipv4Addr {
        self.add_pod_with(agent, pod, RateLimits::default())
    }

    /// Adds a pod without an IPv4 address.
    pub(crate) fn add_ipv6_pod(&self, agent: &Agent, pod: &str) -> IpAddr {
        self.connect_pod(agent, pod, RateLimits::default())
    }

    /// Adds a pod with rate limits.
    pub(crate) fn add_pod_with(&self, agent: &Agent, pod: &str, limits: RateLimits) -> Ipv4Addr {
        v4(&self.connect_pod(agent, pod, limits).to_string())
    }

    fn connect_pod(&self, agent: &Agent, pod: &str, limits: RateLimits) -> IpAddr {
        self.publish_pod_with(pod, limits);
        let result = agent.cni(self, "ADD", pod).unwrap();
        let (address, _) = result["ips"][0]["address"]
            .as_str()
            .unwrap()
            .split_once('/')
            .unwrap();
        let address = address.parse().unwrap();
        self.publish_address(pod, address);
        address
    }
}

impl Agent {
    /// Waits until STATUS of the CNI plugin succeeds.
    pub(crate) fn until_ready(&self) {
        wait_until("the agent", || {
            let (code, answer) = self.run_cni(&self.config(""), [("CNI_COMMAND", "STATUS")]);
            (code == 0).then_some(()).or_else(|| {
                assert_eq!(
                    serde_json::from_slice::<Value>(&answer).unwrap()["code"],
                    50
                );
                None
            })
        });
    }

    /// Waits until the same process has set up its node again, `count` times since its start.
    pub(crate) fn until_set_up_again(&self, count: usize) {
        let logged = || {
            self.process
                .log()
                .matches("setting up the node again")
                .count()
        };
        wait_until("the agent to notice the change", || logged() >= count);
        self.until_ready();
    }

    fn config(&self, more: &str) -> String {
        let (socket, (version, name)) = (self.socket.display(), self.network);
        format!(
            r#"{{"cniVersion":"{version}","name":"{name}","type":"landbridge-cni","agentSocket":"{socket}"{more}}}"#
        )
    }

    fn run_cni<'a>(
        &self,
        config: &str,
        environment: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> (i32, Vec<u8>) {
        let mut command = self
            .node
            .command(env!("CARGO_BIN_EXE_landbridge-cni"))
            .unwrap();
        command
            .envs(environment)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut plugin = command.spawn().unwrap();
        plugin
            .stdin
            .take()
            .unwrap()
            .write_all(config.as_bytes())
            .unwrap();
        let Output { status, stdout, .. } = plugin.wait_with_output().unwrap();
        (status.code().unwrap(), stdout)
    }

    /// Runs the CNI plugin for eth0 of a pod. Returns its result or its error.
    pub(crate) fn cni(&self, world: &World, command: &str, pod: &str) -> Result<Value, Value> {
        self.cni_with(world, command, pod, "")
    }

    /// Runs the CNI plugin with further fields in the network configuration.
    pub(crate) fn cni_with(
        &self,
        world: &World,
        command: &str,
        pod: &str,
        more: &str,
    ) -> Result<Value, Value> {
        self.call(
            world,
            command,
            (&format!("container-{pod}"), "eth0"),
            pod,
            more,
        )
    }

    /// Runs the CNI plugin for another interface of a pod.
    pub(crate) fn cni_for(
        &self,
        world: &World,
        command: &str,
        pod: &str,
        interface: &str,
    ) -> Result<Value, Value> {
        self.call(
            world,
            command,
            (&format!("container-{pod}"), interface),
            pod,
            "",
        )
    }

    /// Runs the CNI plugin with another container ID.
    pub(crate) fn cni_as(
        &self,
        world: &World,
        command: &str,
        container: &str,
        pod: &str,
    ) -> Result<Value, Value> {
        self.call(world, command, (container, "eth0"), pod, "")
    }

    fn call(
        &self,
        world: &World,
        command: &str,
        (container, interface): (&str, &str),
        pod: &str,
        more: &str,
    ) -> Result<Value, Value> {
        let namespace = world.host(pod).namespace_path().display().to_string();
        let arguments = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={NAMESPACE};K8S_POD_NAME={pod};K8S_POD_UID=uid-{pod}"
        );
        let (code, answer) = self.run_cni(
            &self.config(more),
            [
                ("CNI_COMMAND", command),
                ("CNI_CONTAINERID", container),
                ("CNI_NETNS", &namespace),
                ("CNI_IFNAME", interface),
                ("CNI_ARGS", &arguments),
                ("CNI_PATH", "/opt/cni/bin"),
            ],
        );
        let answer = if answer.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&answer).unwrap()
        };
        assert_eq!(code == 0, answer.get("code").is_none(), "{answer}");
        if code == 0 { Ok(answer) } else { Err(answer) }
    }

    /// Returns the number of endpoints on disk.
    pub(crate) fn saved_endpoints(&self) -> usize {
        let folder = self.node.data_folder().unwrap().join("agent/endpoints");
        folder
            .read_dir()
            .unwrap()
            .filter(|entry| is_json(&entry.as_ref().unwrap().path()))
            .count()
    }

    /// Returns the pinned links of the programs at pod interfaces.
    pub(crate) fn attached_programs(&self) -> Vec<PathBuf> {
        let files = |folder: PathBuf| {
            folder
                .read_dir()
                .unwrap()
                .map(|entry| entry.unwrap().path())
        };
        let versions = files(self.node.bpf_folder().unwrap());
        let folders = versions.flat_map(|version| files(version.join("endpoints")));
        let folders = folders.filter(|folder| !folder.to_string_lossy().contains("/lb_proxy@"));
        let mut pins: Vec<_> = folders.flat_map(files).collect();
        pins.sort();
        pins
    }

    /// Returns the host interfaces of pods.
    pub(crate) fn pod_interfaces(&self) -> Vec<String> {
        let links = self
            .node
            .run("ip", ["-json", "link", "show", "type", "veth"])
            .unwrap();
        let links: Vec<Value> = serde_json::from_slice(&links.stdout).unwrap();
        let names = links
            .iter()
            .map(|link| link["ifname"].as_str().unwrap().to_owned());
        names
            .filter(|name| name != "eth0" && name != "lb_proxy")
            .collect()
    }

    /// Returns the agent's routes.
    pub(crate) fn routes(&self) -> String {
        let routes = self
            .node
            .run("ip", ["route", "show", "proto", "76"])
            .unwrap();
        String::from_utf8(routes.stdout).unwrap()
    }
}

fn is_json(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "json")
}
