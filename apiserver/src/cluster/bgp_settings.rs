//! The flags for BGP.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use anyhow::{Context as _, ensure};
use landbridge_kvstore_schema::{
    BgpPeerConfig, BgpTransport, Community, ObjectName, RouteAttributes,
};
use landbridge_objects::bgp::{BgpSettings, SimpleBgp, SimpleRouter};

/// The flags for announcing addresses to routers.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "BGP")]
pub struct BgpArgs {
    /// Routers to which nodes announce load balancer IPs, such as 192.0.2.1=65000 (repeatable, or
    /// separated by commas)
    ///
    /// The address `gateway` or `gateway6` stands for the next hop of each node's default route.
    #[arg(
        long,
        value_name = "ADDRESS=ASN",
        value_delimiter = ',',
        requires = "bgp_local_asn"
    )]
    pub bgp_peer: Vec<SimpleRouter>,

    /// AS number of the nodes. If it equals a router's number, the session uses iBGP
    #[arg(long, value_name = "ASN", requires = "bgp_peer")]
    pub bgp_local_asn: Option<NonZeroU32>,

    /// Labels that a node needs to connect to the routers (separated by commas) [default: all nodes]
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    pub bgp_node_selector: Vec<String>,

    /// Time after which a router removes the routes of a silent node
    #[arg(long, value_name = "SECONDS", default_value_t = 9)]
    pub bgp_hold_time: u16,

    /// Time for which a router keeps the routes of a node whose agent restarts
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub bgp_restart_time: u16,

    /// Whether to run BFD, with which a router notices a dead node after three intervals
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    pub bgp_bfd: bool,

    /// Interval of BFD packets
    #[arg(long, value_name = "MILLISECONDS", default_value_t = BgpPeerConfig::DEFAULT_BFD_INTERVAL_MS)]
    pub bgp_bfd_interval: u32,

    /// Secret in --bgp-secrets-namespace whose key `password` has the TCP MD5 password
    #[arg(long, value_name = "NAME")]
    pub bgp_password_secret: Option<ObjectName>,

    /// Whether each node also announces its pod CIDRs
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    pub bgp_pod_cidrs: bool,

    /// Communities for all routes, such as 65000:100 or no-export (separated by commas)
    #[arg(long, value_name = "COMMUNITY", value_delimiter = ',')]
    pub bgp_community: Vec<Community>,

    /// Read Cilium's BGP objects, which requires reading the Secrets in --bgp-secrets-namespace.
    /// Always enabled with --manifests
    #[arg(long)]
    pub bgp_objects: bool,

    /// Namespace of the Secrets that have BGP passwords
    #[arg(long, value_name = "NAME", default_value = "kube-system")]
    pub bgp_secrets_namespace: ObjectName,
}

impl BgpArgs {
    /// Validates the flags. Errors name the invalid flag.
    pub(super) fn settings(&self) -> anyhow::Result<BgpSettings> {
        let simple = self.bgp_local_asn.map(|asn| self.simple_setup(asn));

        Ok(BgpSettings {
            reads_objects: self.bgp_objects,
            secrets_namespace: self.bgp_secrets_namespace.clone(),
            simple: simple.transpose()?,
        })
    }

    fn simple_setup(&self, local_asn: NonZeroU32) -> anyhow::Result<SimpleBgp> {
        check_range(
            "--bgp-hold-time",
            self.bgp_hold_time,
            BgpTransport::HOLD_SECONDS,
        )?;
        check_range(
            "--bgp-restart-time",
            self.bgp_restart_time,
            BgpTransport::RESTART_SECONDS,
        )?;
        check_range(
            "--bgp-bfd-interval",
            self.bgp_bfd_interval,
            BgpPeerConfig::BFD_INTERVALS_MS,
        )?;
        ensure!(
            self.bgp_community.len() <= RouteAttributes::MAX_COMMUNITIES,
            "--bgp-community: {} communities, use at most {}",
            self.bgp_community.len(),
            RouteAttributes::MAX_COMMUNITIES
        );

        let mut addresses = BTreeSet::new();
        for router in &self.bgp_peer {
            ensure!(
                addresses.insert(router.address),
                "--bgp-peer: {} is listed twice, remove one",
                router.address
            );
        }

        let node_labels = self.bgp_node_selector.iter().map(|label| {
            let (key, value) = label.split_once('=').with_context(|| {
                format!("--bgp-node-selector: invalid label {label:?}, use KEY=VALUE")
            })?;
            Ok((key.to_owned(), value.to_owned()))
        });

        Ok(SimpleBgp {
            local_asn,
            routers: self.bgp_peer.clone(),
            node_labels: node_labels.collect::<anyhow::Result<_>>()?,
            hold_seconds: self.bgp_hold_time,
            restart_seconds: self.bgp_restart_time,
            bfd_interval_ms: self.bgp_bfd.then_some(self.bgp_bfd_interval),
            password_secret: self.bgp_password_secret.clone(),
            announces_pod_cidrs: self.bgp_pod_cidrs,
            communities: self.bgp_community.iter().copied().collect(),
        })
    }
}

fn check_range<T>(flag: &str, value: T, range: std::ops::RangeInclusive<T>) -> anyhow::Result<()>
where
    T: Copy + PartialOrd + std::fmt::Display,
{
    let (min, max) = range.into_inner();
    ensure!(
        min <= value && value <= max,
        "{flag}: invalid value {value}, use {min} to {max}"
    );
    Ok(())
}
