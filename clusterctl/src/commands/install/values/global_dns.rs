//! The chart values for the DNS zone.

use std::collections::BTreeMap;

use landbridge_dns::ZoneSettings;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct GlobalDns {
    zone: String,
    name_servers: Vec<NameServer>,
    owners: Vec<Owner>,
    #[schemars(range(min = 1, max = 3600))]
    ttl_seconds: u32,
    service: DnsService,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NameServer {
    name: String,
    #[serde(default)]
    addresses: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Owner {
    name: String,
    namespace: String,
    clusters: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DnsService {
    annotations: BTreeMap<String, String>,
}

impl GlobalDns {
    /// Checks the values as the apiserver will, which would otherwise fail to start.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.zone.is_empty() {
            return Ok(());
        }
        self.settings().map(drop).map_err(anyhow::Error::msg)
    }

    fn settings(&self) -> Result<ZoneSettings, String> {
        let name_servers = self
            .name_servers
            .iter()
            .map(|server| format!("{}={}", server.name, server.addresses.join("+")).parse());
        let owners = self.owners.iter().map(|owner| {
            format!(
                "{}={}@{}",
                owner.name,
                owner.namespace,
                owner.clusters.join("+")
            )
            .parse()
        });

        ZoneSettings::new(
            self.zone.parse().map_err(|error| format!("{error}"))?,
            name_servers.collect::<Result<_, _>>()?,
            owners.collect::<Result<_, _>>()?,
            self.ttl_seconds,
        )
    }
}
