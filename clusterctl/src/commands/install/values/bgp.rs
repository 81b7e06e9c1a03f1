//! The chart values for BGP.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use anyhow::{Context as _, ensure};
use landbridge_kvstore_schema::{
    BgpPeerConfig, BgpTransport, Community, ObjectName, RouterAddress,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Bgp {
    peers: Vec<BgpPeer>,
    #[serde(rename = "localASN")]
    local_asn: u32,
    node_selector: BTreeMap<String, String>,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: bool,
    communities: Vec<String>,
    password_secret: String,
    #[schemars(range(min = 3))]
    hold_time_seconds: u16,
    #[schemars(range(min = 1, max = 4095))]
    restart_time_seconds: u16,
    bfd: Bfd,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BgpPeer {
    #[schemars(pattern(r"^(gateway6?|[0-9A-Fa-f.:]+)$"))]
    address: String,
    asn: NonZeroU32,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Bfd {
    enabled: bool,
    #[schemars(range(min = 50, max = 10_000))]
    interval_milliseconds: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BgpControlPlane {
    enabled: bool,
    secrets_namespace: SecretsNamespace,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SecretsNamespace {
    name: String,
}

impl Bgp {
    /// Rejects the values with which the apiserver would not start.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let mut addresses = BTreeSet::new();
        for peer in &self.peers {
            let address: RouterAddress = peer.address.parse().context("bgp.peers")?;
            ensure!(
                addresses.insert(address),
                "bgp.peers: {address} is listed twice, remove one"
            );
        }

        for community in &self.communities {
            community.parse::<Community>().context("bgp.communities")?;
        }
        if !self.password_secret.is_empty() {
            ObjectName::new(&self.password_secret).context("bgp.passwordSecret")?;
        }

        check_range(
            "bgp.holdTimeSeconds",
            self.hold_time_seconds,
            BgpTransport::HOLD_SECONDS,
        )?;
        check_range(
            "bgp.restartTimeSeconds",
            self.restart_time_seconds,
            BgpTransport::RESTART_SECONDS,
        )?;
        check_range(
            "bgp.bfd.intervalMilliseconds",
            self.bfd.interval_milliseconds,
            BgpPeerConfig::BFD_INTERVALS_MS,
        )
    }
}

fn check_range<T: Into<u32>>(name: &str, value: T, range: RangeInclusive<T>) -> anyhow::Result<()> {
    let (min, max) = range.into_inner();
    let [value, min, max] = [value, min, max].map(Into::into);

    ensure!(
        (min..=max).contains(&value),
        "{name}: {value} is not in {min} to {max}"
    );
    Ok(())
}
