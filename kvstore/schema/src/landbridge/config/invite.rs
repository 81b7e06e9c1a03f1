//! Invites for clusters whose administrators share no credentials.

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, key};
use crate::{Area, ClusterName, IpPrefix, KeyPrefix, LandbridgeKey, ObjectName};

const INVITES: &str = "invites";

/// A single-use invitation that lets one other cluster connect to the local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Invite {
    /// The SHA-256 hash of the secret in the invite token, in lowercase hexadecimal.
    pub secret_hash: String,
    /// When the invite expires, in seconds since the Unix epoch.
    pub expires: i64,
    /// The cluster that first used the invite, after which no other cluster may use it. `None`
    /// while the invite is unused.
    #[serde(default)]
    pub cluster: Option<ClusterName>,
    /// The number of certificates that were issued for this invite.
    #[serde(default)]
    pub certificates: u32,
    /// The node CIDRs of the invited cluster. If the list is empty, the invited cluster gets the
    /// private CIDRs among the node CIDRs that it reports.
    #[serde(default, rename = "nodeRanges", skip_serializing_if = "Vec::is_empty")]
    pub node_cidrs: Vec<IpPrefix>,
}

impl LandbridgeRecord for Invite {}

impl Invite {
    pub fn key(id: &ObjectName) -> LandbridgeKey {
        key(Area::Config, &[INVITES, id.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Config, INVITES)
    }
}
