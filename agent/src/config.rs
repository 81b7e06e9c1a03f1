//! The command line of the agent. Each component of the agent declares its own flags, and this
//! module combines them.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Arg, Parser};
use landbridge_agent_mesh::{HostSettings, MeshSettings, OtherCni};
use landbridge_bpf_loader::maps::{Exemption, NodeConfig};
use landbridge_daemon::LogArgs;
use landbridge_kvstore_schema::TunnelProtocol;
use landbridge_proxy_contract::control::Options as ProxyOptions;

use crate::cni::installation::CniDirs;
use crate::datapath::{BpfArgs, DatapathSettings};
use crate::edge::{Acceleration, EdgeArgs};
use crate::encryption::EncryptionArgs;
use crate::flows::HubbleArgs;
use crate::health::HealthArgs;
use crate::host::node_network::Routing;
use crate::node::{NetworkArgs, NodeArgs, NodeSettings, PolicyArgs, host_and_port};
use crate::services::ServiceArgs;
use crate::status::StatusArgs;
use crate::store::apiservers::{CERTIFICATE_PORT, STORE_PORT};
use crate::store::{StoreArgs, StoreSettings};

/// Run the node agent, which watches the cluster's store and programs the node's datapath
#[derive(Debug, Parser)]
#[command(name = "landbridge-agent", version, after_help = EXAMPLES, mut_args = with_environment_variable)]
pub struct Args {
    /// Check that this machine meets the agent's requirements, without making changes
    #[arg(long)]
    pub check: bool,
    #[command(flatten)]
    pub log: LogArgs,

    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    network: NetworkArgs,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    policies: PolicyArgs,
    #[command(flatten)]
    encryption: EncryptionArgs,
    #[command(flatten)]
    edge: EdgeArgs,
    #[command(flatten)]
    bpf: BpfArgs,
    #[command(flatten)]
    places: Places,
    #[command(flatten)]
    status: StatusArgs,
    #[command(flatten)]
    hubble: HubbleArgs,
}

const EXAMPLES: &str = "\
Commands:
  landbridge-agent monitor      Display packet drops, policy verdicts, connections and service calls
  landbridge-agent cleanup      Remove everything that the agent keeps on this node
  landbridge-agent mount-bpffs  Mount the BPF filesystem, unless it is mounted already

Example:
  landbridge-agent --cluster paris --cluster-id 1 --node node-1 --uplink eth0 \\
    --kvstore-endpoint https://10.0.0.1:2379 --tls-ca ca.crt --tls-cert agent.crt --tls-key agent.key";

/// Where the agent keeps things that stay when it stops.
#[derive(Clone, Debug, clap::Args)]
#[expect(
    clippy::struct_field_names,
    reason = "these are the names of the flags"
)]
pub(crate) struct Places {
    /// Directory for pinned programs and maps, on a BPF filesystem
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_BPF_DIR",
        value_name = "DIR",
        default_value = "/sys/fs/bpf/landbridge",
        help_heading = "Files and ports"
    )]
    pub(crate) bpf_dir: PathBuf,
    /// Directory for state that must survive a restart
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_STATE_DIR",
        value_name = "DIR",
        default_value = "/var/lib/landbridge/agent",
        help_heading = "Files and ports"
    )]
    pub(crate) state_dir: PathBuf,
    /// Directory for the CNI plugin [default: neither install nor remove it]
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CNI_BIN_DIR",
        value_name = "DIR",
        requires = "cni_conf_dir",
        help_heading = "Files and ports"
    )]
    cni_bin_dir: Option<PathBuf>,
    /// Directory to write the CNI configuration to [default: do not write it]
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CNI_CONF_DIR",
        value_name = "DIR",
        requires = "cni_bin_dir",
        help_heading = "Files and ports"
    )]
    cni_conf_dir: Option<PathBuf>,
}

impl Places {
    /// Returns the directories for the CNI plugin and its configuration, or `None` if the agent
    /// does not install the plugin.
    pub(crate) fn cni_dirs(&self) -> Option<CniDirs> {
        let plugins = self.cni_bin_dir.clone()?;
        let configuration = self.cni_conf_dir.clone()?;
        Some(CniDirs {
            plugins,
            configuration,
        })
    }
}

/// The validated settings of each part of the agent.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) node: NodeSettings,
    pub(crate) store: StoreSettings,
    pub(crate) datapath: DatapathSettings,
    pub(crate) health: HealthArgs,
    pub(crate) services: ServiceArgs,
    pub(crate) encryption: EncryptionArgs,
    pub(crate) edge: EdgeArgs,
    pub(crate) status: StatusArgs,
    pub(crate) hubble: HubbleArgs,
    /// The directories for the CNI plugin and its configuration, or `None` if the agent does not
    /// install the plugin.
    pub(crate) cni_dirs: Option<CniDirs>,
}

impl TryFrom<Args> for Config {
    type Error = anyhow::Error;

    /// Validates the command-line flags, and derives the settings of each agent component from
    /// them.
    fn try_from(args: Args) -> Result<Self, Self::Error> {
        let cni_dirs = args.places.cni_dirs();
        let node = NodeSettings::new(
            args.node,
            args.network,
            args.policies,
            args.places.state_dir,
        )?;
        let store = StoreSettings::new(args.store, &node.local.cluster, &node.state_dir);
        args.edge.check(node.other_cni)?;

        let mesh = MeshSettings {
            ports: node.ports,
            has_localhost_node_ports: args.services.localhost_node_ports,
            other_cni: node.other_cni,
            dsr: args.edge.dsr(),
            host_firewall: host_firewall(&node.policies, &store, &args.hubble),
            store_addresses: store.addresses(),
            pod_records: store.pod_records,
            ..MeshSettings::default()
        };
        let datapath = DatapathSettings {
            bpf: args.bpf,
            bpf_dir: args.places.bpf_dir,
            flags: datapath_flags(&node, &args.services, &args.edge),
            proxy: proxy_options(&node.policies, &args.hubble),
            has_pacing: args.edge.bandwidth_manager,
            mesh,
        };

        Ok(Self {
            node,
            store,
            datapath,
            health: args.health,
            services: args.services,
            encryption: args.encryption,
            edge: args.edge,
            status: args.status,
            hubble: args.hubble,
            cni_dirs,
        })
    }
}

/// Gives each flag an environment variable, except `--check`, which is a command and not a setting.
fn with_environment_variable(flag: Arg) -> Arg {
    if flag.get_long() == Some("check") {
        return flag;
    }
    landbridge_daemon::with_environment_variable("LANDBRIDGE_AGENT", flag)
}

/// Returns the features to enable in the BPF programs, as [`NodeConfig::flags`].
fn datapath_flags(node: &NodeSettings, services: &ServiceArgs, edge: &EdgeArgs) -> u32 {
    let features = [
        (NodeConfig::DIRECT, node.routing == Routing::Direct),
        (NodeConfig::MASQUERADE, node.masquerade),
        (NodeConfig::HOST_SOCKETS_ONLY, services.host_sockets_only),
        (NodeConfig::BESIDE_KUBE_PROXY, node.is_beside_kube_proxy),
        (NodeConfig::MIGRATION, node.other_cni == OtherCni::Migration),
        (NodeConfig::CHAINED, node.other_cni == OtherCni::Chained),
        (NodeConfig::XDP, edge.acceleration != Acceleration::Disabled),
        (
            NodeConfig::GENEVE,
            node.ports.tunnel_protocol == TunnelProtocol::Geneve,
        ),
    ];

    let mut flags = 0;
    for (flag, is_enabled) in features {
        if is_enabled {
            flags |= flag;
        }
    }
    flags
}

fn proxy_options(policies: &PolicyArgs, hubble: &HubbleArgs) -> ProxyOptions {
    ProxyOptions {
        dns_denial: policies.dns_denial,
        shows_queries: !hubble.redacts_queries,
        shown_headers: hubble
            .shown_headers
            .iter()
            .map(|name| name.to_lowercase())
            .collect(),
    }
}

/// Returns the settings of the host firewall, which must never block the connections that the agent needs.
fn host_firewall(
    policies: &PolicyArgs,
    store: &StoreSettings,
    hubble: &HubbleArgs,
) -> HostSettings {
    const DNS_PORT: u16 = 53;

    let certificate_urls = store
        .certificate_source
        .iter()
        .flat_map(|source| &source.urls);
    let servers = store
        .client
        .endpoints
        .iter()
        .chain(certificate_urls)
        .chain(&policies.host_policy_exempt);

    let mut exemptions = Vec::new();
    for (host, port) in servers.filter_map(|url| host_and_port(url)) {
        match host.parse::<IpAddr>() {
            Ok(address) => exemptions.push(Exemption::to(address.into(), port)),
            // The server's hostname needs a DNS lookup and may resolve to any IP. So the host
            // firewall must allow the DNS port and the server's port for all destinations.
            Err(_) => exemptions.extend([port, DNS_PORT].map(Exemption::to_any)),
        }
    }

    // On Kubernetes, the apiservers can move to any node, so allow their ports to all destinations.
    if store.apiservers_file.is_some() {
        exemptions.extend([STORE_PORT, CERTIFICATE_PORT].map(Exemption::to_any));
    }
    exemptions.push(Exemption::between_nodes(hubble.hubble_listen.port()));

    HostSettings {
        is_audited: policies.audits_host_firewall(),
        exemptions: exemptions.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use landbridge_bpf_loader::MapSizes;
    use landbridge_bpf_loader::maps::MASQUERADE_PORTS;
    use landbridge_daemon::chart::AGENT_SETTINGS;

    use super::*;

    const REQUIRED: [&str; 11] = [
        "landbridge-agent",
        "--cluster",
        "a",
        "--cluster-id",
        "1",
        "--node",
        "a1",
        "--kvstore-endpoint",
        "http://172.30.1.1:2379",
        "--uplink",
        "eth0",
    ];

    #[test]
    fn help_names_every_map() {
        Args::command().debug_assert();
        let help = Args::command().render_long_help().to_string();
        let help: String = help.split_whitespace().collect::<Vec<_>>().join(" ");
        for (map, _) in MapSizes::default().fields() {
            assert!(help.contains(&format!("`{map}`")), "{map} is not in {help}");
        }
    }

    #[test]
    fn flags_become_settings_and_invalid_ones_are_refused() {
        let config = Config::try_from(Args::try_parse_from(REQUIRED).unwrap()).unwrap();
        assert_eq!(
            (config.node.local.id.get(), config.store.client.tls),
            (1, None)
        );
        assert_eq!(
            (config.node.routing, config.node.masquerade),
            (Routing::Overlay, true)
        );
        assert_eq!(config.node.masquerade_ports, MASQUERADE_PORTS);
        assert!(!config.node.policies.policy_audit_mode);
        assert_eq!(config.datapath.bpf.map_sizes(), MapSizes::default());
        let flags = [
            "--routing",
            "direct",
            "--masquerade",
            "false",
            "--masquerade-ports",
            "33000-39999",
        ];
        let flags = flags.into_iter().chain(["--policy-audit-mode"]);
        let flags = flags.chain([
            "--map-size",
            "policy=100,ipcache=200",
            "--map-size",
            "policy=300",
        ]);
        let flags = REQUIRED.into_iter().chain(flags);
        let config = Config::try_from(Args::try_parse_from(flags).unwrap()).unwrap();
        assert_eq!(
            (config.node.routing, config.node.masquerade),
            (Routing::Direct, false)
        );
        assert_eq!(config.node.masquerade_ports, 33_000..=39_999);
        assert!(config.node.policies.policy_audit_mode);
        assert_eq!(
            config.datapath.bpf.map_sizes(),
            MapSizes {
                policy: 300,
                ipcache: 200,
                ..MapSizes::default()
            }
        );
        for (more, expected) in [
            (["--tls-ca", "x"], "--tls-cert"),
            (["--max-clusters", "300"], "not 255 or 511"),
            (["--node", "A_1"], "not an object name"),
            (["--routing", "magic"], "[possible values: overlay, direct]"),
            (["--masquerade-ports", "10000"], "use FIRST-LAST"),
            (["--masquerade-ports", "2000-1000"], "use FIRST-LAST"),
            (["--masquerade-ports", "0-1000"], "use FIRST-LAST"),
            (
                ["--masquerade-ports", "20000-30000"],
                "overlaps the NodePort range 30000-32767",
            ),
            (
                ["--masquerade-ports", "1024-65535"],
                "overlaps the NodePort range 30000-32767",
            ),
            (
                ["--node-port-range", "20000,40000"],
                "overlaps the NodePort range 20000-40000",
            ),
            (["--node-port-range", "0-9"], "use FIRST-LAST"),
            (["--map-size", "policy"], "use MAP=SIZE"),
            (["--map-size", "policy=many"], "\"many\" is not a number"),
            (
                ["--map-size", "polices=5"],
                "ipcache, cidrs, endpoints, policy",
            ),
            (["--map-size", "events=5000"], "a power of two"),
        ] {
            let flags = REQUIRED
                .iter()
                .filter(|flag| **flag != "--node" && **flag != "a1");
            let node = if more[0] == "--node" {
                vec![]
            } else {
                vec!["--node", "a1"]
            };
            let args = Args::try_parse_from(flags.copied().chain(node).chain(more))
                .map_err(anyhow::Error::from);
            let error = args.and_then(Config::try_from).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_issued_certificate_is_in_the_state_directory() {
        let flags = [
            "--certificate-url",
            "https://a:2390,https://b:2390",
            "--tls-ca",
            "ca",
            "--token",
            "t",
            "--state-dir",
            "s",
        ];
        let config =
            Config::try_from(Args::try_parse_from(REQUIRED.into_iter().chain(flags)).unwrap())
                .unwrap();
        let files = config.store.client.tls.unwrap();
        assert_eq!(
            (files.certificate, files.key),
            ("s/client.crt".into(), "s/client.key".into())
        );
        assert_eq!(
            config.store.certificate_source.unwrap().urls,
            ["https://a:2390", "https://b:2390"]
        );
    }

    #[test]
    fn the_cluster_id_must_fit_the_mesh() {
        let flags = REQUIRED.map(|flag| if flag == "1" { "300" } else { flag });
        let error = Config::try_from(Args::try_parse_from(flags).unwrap()).unwrap_err();
        assert!(error.to_string().contains("300"), "{error}");
    }

    #[test]
    fn each_flag_with_a_chart_value_reads_the_variable_of_the_chart() {
        let command = Args::command();
        for setting in AGENT_SETTINGS {
            let mut flags = command.get_arguments();
            let flag = flags.find(|flag| flag.get_long() == Some(setting.flag));
            let variable = flag.and_then(|flag| flag.get_env()?.to_str());

            let suffix = setting.flag.to_uppercase().replace('-', "_");
            let expected = format!("LANDBRIDGE_AGENT_{suffix}");
            assert_eq!(variable, Some(expected.as_str()));
        }
    }
}
