//! Selects the store records to back up, and groups them into documents. Each document is one file
//! or Kubernetes object. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    Area, ClientKey, ClientTraffic, ClusterName, Drains, Grantee, Keyspace, Kind, Peer, Policy,
    RecordName, is_local_traffic_key, peer_keys_prefix, requested_peer_keys_prefix,
};

/// A group of store records, as values by key, that is backed up as one file or Kubernetes object.
pub(super) type Document = BTreeMap<String, String>;

/// The name of the backup document that holds the connections to other clusters.
pub(super) const PEERS: &str = "peers";

/// The number of consecutive security identities per backup document. Adding an identity rewrites
/// its whole document, which this number keeps to about 80 KB.
const IDENTITIES_PER_DOCUMENT: u32 = 256;

/// The store records to back up, grouped into documents, and the names of the documents whose
/// backup is outdated.
#[derive(Clone, Debug)]
pub(super) struct Documents {
    /// The keyspaces that contain security identity records.
    keyspaces: [Keyspace; 2],
    by_name: BTreeMap<String, Document>,
    outdated: BTreeSet<String>,
}

impl Documents {
    pub(super) fn new(cluster: &ClusterName) -> Self {
        let keyspaces =
            [Keyspace::state, Keyspace::private].map(|keyspace| keyspace(cluster.clone()));
        Self {
            keyspaces,
            by_name: BTreeMap::new(),
            outdated: BTreeSet::new(),
        }
    }

    /// Returns the key prefixes of the records that are backed up, except for policies.
    pub(super) fn prefixes(&self) -> [String; 7] {
        let [public, private] = self
            .keyspaces
            .each_ref()
            .map(|keyspace| keyspace.watch_prefix(Kind::Identities));
        [
            public.to_string(),
            private.to_string(),
            Area::Config.prefix().to_string(),
            Drains::copies().to_string(),
            ClientKey::revoked().to_string(),
            Drains::key().to_string(),
            ClientTraffic::key().to_string(),
        ]
    }

    /// Updates a store record in the in-memory backup, or deletes it if `value` is `None`. Ignores
    /// keys that are not backed up.
    pub(super) fn set(&mut self, key: &str, value: Option<&str>) {
        let Some(name) = self.document_of(key) else {
            return;
        };
        let document = self.by_name.entry(name.clone()).or_default();
        let old_value = match value {
            Some(value) => document.insert(key.to_owned(), value.to_owned()),
            None => document.remove(key),
        };

        if document.is_empty() {
            self.by_name.remove(&name);
        }
        if old_value.as_deref() != value {
            self.outdated.insert(name);
        }
    }

    /// Compares the current store records with the existing backup in `copies`, and marks each
    /// document that differs as outdated. This includes documents whose records were all deleted.
    pub(super) fn compare(&mut self, copies: &BTreeMap<String, Document>) {
        let names = self.by_name.keys().chain(copies.keys());
        let outdated = names.filter(|name| self.by_name.get(*name) != copies.get(*name));
        self.outdated = outdated.cloned().collect();
    }

    /// Returns the names of the backup documents that no longer match the store and have to be
    /// rewritten.
    pub(super) const fn outdated(&self) -> &BTreeSet<String> {
        &self.outdated
    }

    /// Returns the records of the backup document `name`. `None` means that no records are left, so
    /// the document has to be deleted from the backup.
    pub(super) fn get(&self, name: &str) -> Option<&Document> {
        self.by_name.get(name)
    }

    /// Marks the backup document `name` as written, so that it is no longer outdated.
    pub(super) fn copied(&mut self, name: &str) {
        self.outdated.remove(name);
    }

    /// Returns the name of the backup document that the store key belongs in, or `None` if the key
    /// is not backed up.
    fn document_of(&self, key: &str) -> Option<String> {
        let name = self
            .keyspaces
            .iter()
            .find_map(|keyspace| keyspace.parse(key.as_bytes()).ok());
        if let Some(RecordName::Identity(number)) = name {
            return Some(format!(
                "identities-{}",
                number.0 - number.0 % IDENTITIES_PER_DOCUMENT
            ));
        }

        let is_in = |prefix: landbridge_kvstore_schema::KeyPrefix| prefix.contains(key.as_bytes());
        if is_in(Policy::prefix()) {
            return Some("policies".to_owned());
        }
        if is_in(ClientKey::revoked()) {
            return Some("revoked-keys".to_owned());
        }
        if is_in(Peer::prefix()) || is_in(Grantee::prefix()) {
            return Some(PEERS.to_owned());
        }
        if key == Drains::key().to_string() || is_local_traffic_key(key) {
            return Some("traffic".to_owned());
        }
        // Skip the TLS client keys for connecting to peer clusters, because each apiserver replica
        // already keeps them in files.
        if is_in(peer_keys_prefix()) || is_in(requested_peer_keys_prefix()) {
            return None;
        }

        // Any other record under `landbridge/config/<folder>/` is backed up in the document named
        // `<folder>`.
        let (folder, _) = key
            .strip_prefix(Area::Config.prefix().as_str())?
            .split_once('/')?;
        Some(folder.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn documents() -> Documents {
        Documents::new(&ClusterName::new("paris").unwrap())
    }

    fn names(documents: &Documents) -> Vec<&str> {
        documents.by_name.keys().map(String::as_str).collect()
    }

    #[test]
    fn records_that_cannot_be_computed_again_are_copied() {
        let mut documents = documents();
        let prefixes = [&documents.prefixes()[..], &[Policy::prefix().to_string()]].concat();
        for key in [
            "cilium/state/identities/v1/id/65792",
            "cilium/state/identities/v1/id/66047",
            "cilium/state/identities/v1/id/66048",
            "landbridge/config/peers/lyon",
            "landbridge/config/readers/lyon",
            "landbridge/config/node-ports/shop/cart/80",
            "landbridge/config/service-addresses/shop/cart",
            "landbridge/local/policies/shop/allow",
            "landbridge/shared/drains",
            "landbridge/local/client-traffic",
            "landbridge/local/peer-drains/lyon",
            "landbridge/local/revoked-keys/admin-paris/0a",
        ] {
            assert!(
                prefixes.iter().any(|prefix| key.starts_with(prefix)),
                "{key}"
            );
            documents.set(key, Some("x"));
        }
        let expected = [
            "identities-65792",
            "identities-66048",
            "node-ports",
            "peers",
            "policies",
            "revoked-keys",
            "service-addresses",
            "traffic",
        ];
        assert_eq!(names(&documents), expected);
        let others = [
            "cilium/state/nodes/v1/paris/n1",
            "cilium/cache/identities/v1/lyon/id/131328",
            "landbridge/local/pods/shop/cart",
            "landbridge/lock/publisher",
            "landbridge/config/peer-keys/lyon",
            "landbridge/config/requested-peer-keys/lyon",
        ];
        for key in others {
            documents.set(key, Some("x"));
        }
        assert_eq!(names(&documents), expected);
    }

    proptest! {
        /// Writing outdated documents makes the copies equal to the records, whatever they were before.
        #[test]
        fn copies_converge(
            before in prop::collection::btree_map(0..600_u32, "[a-b]", 0..20),
            changes in prop::collection::vec((0..600_u32, prop::option::of("[a-b]")), 0..40),
            compared_after in 0..40_usize,
        ) {
            let key = |number: u32| format!("cilium/state/identities/v1/id/{}", 65_792 + number);
            let mut old = documents();
            for (number, value) in &before {
                old.set(&key(*number), Some(value));
            }
            let mut copies = old.by_name;

            let mut documents = documents();
            for (index, (number, value)) in changes.iter().enumerate() {
                if index == compared_after {
                    documents.compare(&copies);
                }
                documents.set(&key(*number), value.as_deref());
            }
            if changes.len() <= compared_after {
                documents.compare(&copies);
            }
            for name in documents.outdated().clone() {
                match documents.get(&name) {
                    Some(document) => drop(copies.insert(name.clone(), document.clone())),
                    None => drop(copies.remove(&name)),
                }
                documents.copied(&name);
            }
            prop_assert!(documents.outdated().is_empty());
            prop_assert_eq!(copies, documents.by_name);
        }
    }
}
