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
//! - The user name is the common name of the client certificate. The store accepts only
//!   certificates from this cluster's CA whose key has not been revoked (see `revocation`).
//! - Only `admin-<cluster>` can read or write `landbridge/config/` and `landbridge/lock/`.
//! - Agents are the only other users that can write, and only to the keys of their own node: its
//!   status report, the cluster state versions (epochs) that it has confirmed, its public keys, its
//!   Gateway addresses, and the certificate requests for its pods.
//! - After a data loss, the store admits users in stages ([`Admission`]).
//! - This module performs no I/O.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    Area, CLUSTER_CONFIG_PREFIX, ClientKey, ClusterName, GatewayLease, KeyPrefix, NodeEpochs,
    NodeGateways, NodeKeys, NodeReport, ObjectName, WorkloadCertificates, WorkloadRequests,
    cluster_config_key, heartbeat_prefix, synced_prefix,
};
use landbridge_kvstore_server::{AccessRules, Grant};
use landbridge_kvstore_store::KeyRange;
use landbridge_pki::user::User;

/// Which users may connect to the store. Access is restricted while the store is incomplete,
/// because a client that lists it would treat the missing keys as deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admission {
    /// Only administrators may connect, because the cluster has not finished publishing its own
    /// state to the store.
    Administrators,
    /// Administrators and peer clusters may connect, but agents may not yet. The cluster has
    /// finished publishing its own state, which is all that peers read.
    Peers,
    Everyone,
}

/// Returns the store's access rules, with one grant for each user that `admission` allows.
///
/// Each of the `nodes` has an agent user, and `readers` are the remote clusters that may read this
/// store. Each grant lists its user's `revoked` keys, which the store rejects.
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

    let mut grants = Vec::new();
    for user in &users {
        let mut user_grant = grant(cluster, user);
        if let Some(fingerprints) = revoked_by_user.get(user_grant.user.as_str()) {
            user_grant.revoked.clone_from(fingerprints);
        }
        grants.push(user_grant);
    }
    AccessRules::ByUser(grants.into())
}

/// Returns the store's access rules for startup, which admit only the apiserver itself. No other
/// client can be trusted until the list of revoked certificate keys has been read.
pub fn rules_at_start(cluster: &ClusterName, apiserver_key: &ClientKey) -> AccessRules {
    AccessRules::ByUser(
        vec![Grant {
            only_key: Some(apiserver_key.fingerprint),
            ..grant(cluster, &User::Admin)
        }]
        .into(),
    )
}

/// Returns the key ranges that `user` may read and write in the store of `cluster`.
fn grant(cluster: &ClusterName, user: &User) -> Grant {
    let state = || prefix("cilium/state/");
    let cache = || prefix("cilium/cache/");
    let heartbeat = || range(&heartbeat_prefix());
    let configs = || prefix(CLUSTER_CONFIG_PREFIX);
    let sync_markers = || prefix("cilium/synced/");
    let area = |area: Area| range(&area.prefix());

    let mut read = Vec::new();
    let mut write = Vec::new();
    match user {
        // The administrator is root and needs no key ranges. Hubble has no access to the store.
        User::Admin | User::Hubble => {}
        // Cilium agents read the cached state of remote clusters.
        User::Local => read.extend([heartbeat(), cache(), configs(), sync_markers()]),
        // A Landbridge agent reads the state of the whole mesh, but writes only its own node's keys.
        User::Agent(node) => {
            read.extend([heartbeat(), state(), cache(), configs(), sync_markers()]);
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
        // A remote cluster reads only the state that this cluster publishes about itself.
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
