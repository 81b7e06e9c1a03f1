//! The flags of the apiserver's `serve` command. Each component declares its own flags, and this
//! module combines them.

use clap::Parser;
use landbridge_daemon::with_environment_variable;

use crate::admin::AdminArgs;
use crate::agents::certificates::IssuerArgs;
use crate::cluster::{ApiArgs, ClusterArgs, ClusterSettings, NetworkArgs};
use crate::dns::{DnsArgs, DnsSettings};
use crate::peers::PeerArgs;
use crate::status_port::StatusArgs;
use crate::store::StoreArgs;

/// Run the apiserver of a cluster
///
/// The apiserver runs the cluster's store, publishes the cluster's objects in it, copies the records of
/// connected clusters into it, and serves the admin API.
#[derive(Clone, Debug, Parser)]
#[command(after_help = SERVE_EXAMPLE)]
#[command(mut_args = |flag| with_environment_variable("LANDBRIDGE_APISERVER", flag))]
pub struct ServeArgs {
    /// How long to keep running after a termination signal
    ///
    /// A node drain evicts the apiserver together with other pods. The delay lets it publish their
    /// removal from services.
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    pub shutdown_delay: humantime::Duration,

    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    network: NetworkArgs,
    #[command(flatten)]
    apis: ApiArgs,
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    pub peers: PeerArgs,
    #[command(flatten)]
    issuer: IssuerArgs,
    #[command(flatten)]
    pub admin: AdminArgs,
    #[command(flatten)]
    dns: DnsArgs,
    #[command(flatten)]
    status: StatusArgs,
}

const SERVE_EXAMPLE: &str = "\
Example:
  landbridge-apiserver serve --cluster paris --cluster-id 1 --manifests manifests/ \\
    --pod-cidr 10.1.0.0/16,fd10:1::/32 --service-cidr 10.96.0.0/16,fd10:96::/112 \\
    --advertise https://192.0.2.7:2379";

/// The validated settings of each part of the apiserver.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) cluster: ClusterSettings,
    pub(crate) peers: PeerArgs,
    pub(crate) issuer: IssuerArgs,
    pub(crate) admin: AdminArgs,
    pub(crate) dns: Option<DnsSettings>,
    pub(crate) status: StatusArgs,
}

impl TryFrom<ServeArgs> for Config {
    type Error = anyhow::Error;

    fn try_from(args: ServeArgs) -> anyhow::Result<Self> {
        let server_addresses = [
            Some(args.admin.join_address(args.store.listen)),
            args.admin.hubble_relay_listen,
            args.issuer.certificate_listen,
        ];
        let server_ports = server_addresses
            .into_iter()
            .flatten()
            .map(|address| address.port())
            .collect();
        let dns = args.dns.validate()?;
        let cluster = ClusterSettings::new(
            args.cluster,
            args.network,
            args.apis,
            args.store,
            server_ports,
            dns.is_some(),
        )?;

        Ok(Self {
            cluster,
            peers: args.peers,
            issuer: args.issuer,
            admin: args.admin,
            dns,
            status: args.status,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::CommandFactory;
    use landbridge_daemon::chart::APISERVER_SETTINGS;

    use super::*;

    fn args(dir: &Path) -> ServeArgs {
        let flags = "serve --cluster paris --cluster-id 7 --listen 127.0.0.1:0 \
                     --advertise https://192.0.2.7:2379,https://[fd00::7]:2379 \
                     --pod-cidr 10.7.0.0/16 --service-cidr 10.96.0.0/16 \
                     --identity-labels app --external-ips true --manifests";
        ServeArgs::try_parse_from(flags.split(' ').chain(dir.to_str())).unwrap()
    }

    #[test]
    fn valid_settings_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::try_from(args(dir.path())).unwrap();
        assert_eq!(
            config.cluster.store.hosts(),
            ["192.0.2.7", "fd00::7", "127.0.0.1"]
        );
        assert_eq!(config.cluster.cluster().as_str(), "paris");
        let mut ipv6 = args(dir.path());
        ipv6.network.pod_cidr = vec!["fd10:7::/32".parse().unwrap()];
        ipv6.network.service_cidr = vec!["fd10:96::/112".parse().unwrap()];
        Config::try_from(ipv6).unwrap();
    }

    #[test]
    fn an_error_names_the_flag_and_its_value() {
        let dir = tempfile::tempdir().unwrap();
        let refused = |change: fn(&mut ServeArgs), expected: &str| {
            let mut args = args(dir.path());
            change(&mut args);
            let error = format!("{:#}", Config::try_from(args).unwrap_err());
            assert!(error.contains(expected), "{error}");
        };
        refused(
            |args| args.cluster.cluster = Some("Paris".to_owned()),
            "--cluster: cluster name \"Paris\"",
        );
        refused(
            |args| args.cluster.cluster_id = Some(0),
            "--cluster-id: cluster id 0 is not in 1..=255",
        );
        refused(
            |args| args.cluster.cluster_id = Some(256),
            "--cluster-id: cluster id 256",
        );
        refused(
            |args| args.cluster.max_clusters = 256,
            "--max-clusters: invalid number 256",
        );
        refused(
            |args| args.store.advertise = vec!["http://192.0.2.7:2379".to_owned()],
            "--advertise: invalid URL \"http://",
        );
        refused(
            |args| args.store.advertise = vec!["https://192.0.2.7".to_owned()],
            "--advertise",
        );
        refused(
            |args| args.cluster.manifests = Some("missing".into()),
            "--manifests",
        );
        refused(
            |args| args.cluster.identity_labels.push("a(".to_owned()),
            "--identity-labels: invalid pattern \"a(\"",
        );
        refused(
            |args| args.network.service_cidr = vec!["10.7.1.0/24".parse().unwrap()],
            "--service-cidr: 10.7.1.0/24 overlaps",
        );
        refused(
            |args| args.network.service_cidr = vec!["fd10:96::/112".parse().unwrap(); 2],
            "--service-cidr: use one range",
        );
        refused(
            |args| args.network.load_balancer_pool = vec!["10.7.1.1-10.7.1.9".parse().unwrap()],
            "--load-balancer-pool: 10.7.1.1-10.7.1.9 overlaps 10.7.0.0/16 of --pod-cidr",
        );
        refused(
            |args| args.network.pod_cidr = vec!["127.0.0.0/16".parse().unwrap()],
            "--pod-cidr: 127.0.0.0/16 contains",
        );
    }

    #[test]
    fn old_names_of_flags_still_work() {
        let required =
            "serve --cluster a --cluster-id 1 --manifests m --advertise https://a:2379".split(' ');
        let old = [
            "--pod-range",
            "10.1.0.0/16,fd10:1::/32",
            "--service-range",
            "10.96.0.0/16",
        ];
        let args = ServeArgs::try_parse_from(required.chain(old)).unwrap();
        assert_eq!(
            (args.network.pod_cidr.len(), args.network.service_cidr.len()),
            (2, 1)
        );
    }

    #[test]
    fn each_flag_with_a_chart_value_reads_the_variable_of_the_chart() {
        let command = ServeArgs::command();
        for setting in APISERVER_SETTINGS {
            let mut flags = command.get_arguments();
            let flag = flags.find(|flag| flag.get_long() == Some(setting.flag));
            let variable = flag.and_then(|flag| flag.get_env()?.to_str());

            let suffix = setting.flag.to_uppercase().replace('-', "_");
            let expected = format!("LANDBRIDGE_APISERVER_{suffix}");
            assert_eq!(variable, Some(expected.as_str()));
        }
    }
}
