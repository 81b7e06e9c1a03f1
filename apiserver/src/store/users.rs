//! Users of the cluster's store, and the keys that each may read and write.
//!
//! ```text
//! user                                                exists
//! admin-<cluster>  apiserver and administrators       always
//! local-<cluster>  Cilium agents of this cluster      always
//! agent-<node>     the Landbridge agent of a node     while the cluster has the node
//! remote-<peer>    a cluster that reads this one      while landbridge/config/readers/<peer> exists
//! hubble-<cluster> Hubble Relay                       never: it reads flows from agents
//! ```
//!
//! - The user is the common name of a client certificate. The store accepts certificates of this cluster's
//!   CA only, and none with a revoked key (`revocation`).
//! - Only `admin-<cluster>` can read or write `landbridge/config/` and `landbridge/lock/`. Of all other
//!   users, only agents can write, and only for their own node: its report, epochs, public keys, addresses of Gateways, and
//!   requests for the certificates of its pods.
//! - After its data was lost, the store admits users step by step ([`Admission`]).
//! - This module is pure.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    Area, CLUSTER_CONFIG_PREFIX, ClientKey, ClusterName, GatewayLease, KeyPrefix, NodeEpochs,
    NodeGateways, NodeKeys, NodeReport, ObjectName, WorkloadCertificates, WorkloadRequests,
    cluster_config_key, heartbeat_prefix, synced_prefix,
};
use landbridge_kvstore_server::{AccessRules, Grant};
use landbridge_kvstore_store::KeyRange;
use landbridge_pki::user::User;

/// Which users the store admits. A reader that lists an incomplete store would delete what is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admission {
    /// Only administrators may connect, because the cluster has not published all of its own
    /// records yet.
    Administrators,
    /// Connected clusters are admitted too, because they read only this cluster's own records.
    Peers,
    Everyone,
}

/// Returns the access rules of the store of `cluster`, with these nodes, readers and revoked keys.
pub fn access_rules<'a>(
    cluster: &ClusterName,
    admission: Admission,
    nodes: impl IntoIterator<Item = &'a ObjectName>,
    readers: impl IntoIterator<Item = &'a ClusterName>,
    revoked: impl IntoIterator<Item = &'a ClientKey>,
) -> AccessRules {
    let mut revoked_by_user: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for key in revoked {
        revoked_by_user
            .entry(&key.user)
            .or_default()
            .push(key.fingerprint);
    }

    let mut users = vec![User::Admin];
    if admission >= Admission::Everyone {
        users.extend(nodes.into_iter().cloned().map(User::Agent));
        users.push(User::Local);
    }
    if admission >= Admission::Peers {
        users.extend(readers.into_iter().cloned().map(User::Remote));
    }

    let grants = users.iter().map(|user| grant(cluster, user)).map(|grant| {
        let revoked = revoked_by_user
            .get(grant.user.as_str())
            .cloned()
            .unwrap_or_default();
        Grant { revoked, ..grant }
    });
    AccessRules::ByUser(grants.collect())
}

/// Returns rules that admit only the apiserver itself. No other client can be trusted until the
/// revoked keys have been read.
pub fn rules_at_start(cluster: &ClusterName, apiserver_key: &ClientKey) -> AccessRules {
    AccessRules::ByUser(vec![Grant {
        only_key: Some(apiserver_key.fingerprint),
        ..grant(cluster, &User::Admin)
    }])
}

fn grant(cluster: &ClusterName, user: &User) -> Grant {
    let state = || prefix("cilium/state/");
    let cache = || prefix("cilium/cache/");
    let heartbeat = || range(&heartbeat_prefix());
    let configs = || prefix(CLUSTER_CONFIG_PREFIX);
    let canaries = || prefix("cilium/synced/");
    let area = |area: Area| range(&area.prefix());

    let mut read = Vec::new();
    let mut write = Vec::new();
    match user {
        // The administrator is root and needs no key ranges. Hubble has no access to the store.
        User::Admin | User::Hubble => {}
        User::Local => read.extend([heartbeat(), cache(), configs(), canaries()]),
        User::Agent(node) => {
            read.extend([heartbeat(), state(), cache(), configs(), canaries()]);
            read.extend([Area::Shared, Area::Local, Area::Health, Area::Epochs].map(area));
            read.push(prefix(&WorkloadCertificates::key(node).to_string()));

            let node_keys = [
                NodeReport::key(node),
                NodeKeys::key(node),
                NodeEpochs::key(node),
                NodeGateways::key(node),
                GatewayLease::key(node),
                WorkloadRequests::key(node),
            ];
            write.extend(node_keys.map(|key| single(&key.to_string())));
        }
        User::Remote(_) => read.extend([
            heartbeat(),
            state(),
            single(&cluster_config_key(cluster)),
            range(&synced_prefix(cluster)),
            area(Area::Shared),
        ]),
    }

    Grant {
        user: user.common_name(cluster),
        root: *user == User::Admin,
        read,
        write,
        ..Grant::default()
    }
}

fn single(key: &str) -> KeyRange {
    KeyRange::Single(key.to_owned().into_bytes().into())
}

fn range(prefix: &KeyPrefix) -> KeyRange {
    KeyRange::prefix(prefix.as_str().as_bytes())
}

fn prefix(prefix: &str) -> KeyRange {
    KeyRange::prefix(prefix.as_bytes())
}

#[cfg(test)]
mod tests;
