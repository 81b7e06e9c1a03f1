//! The fuzz harness for the records of a connected cluster, which pass through several crates. The
//! other harnesses are in the crates whose private parsers they call. See `README.md`.
//!
//! ```text
//! input ─► Mirror, admission ─► the local copy ─► Mesh ─► the contents of the BPF maps
//! ```

mod local_cluster;

use std::collections::BTreeMap;

use bytes::Bytes;
use landbridge_agent_mesh::{ApplyError, BalancedServices, MapContents, Mesh};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_peers::admission::{
    admit_authentication_rules, admit_client_view, admit_confirmations, admit_drains,
    admit_trust_bundle, admit_version, admit_wanted_labels,
};
use landbridge_kvstore_peers::mirror::Mirror;
use landbridge_kvstore_schema::{
    AuthenticationRules, ClusterConfig, Confirmations, Drains, EndpointSlicesExportMode, Epoch,
    LandbridgeRecord as _, MaxClusters, NumericIdentity, StoreEndpoints, TrustBundle,
};

use self::local_cluster::{LocalCluster, NOW, peer_name};

const SEPARATOR: &[u8] = b"\n---\n";
/// Later records are ignored, so that the fuzzer spends its time on short inputs.
const MAX_RECORDS: usize = 16;

/// The first bytes of a Zstandard frame (RFC 8878, section 3.1.1).
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Passes records from the peer's store to an apiserver and an agent. Returns whether they have
/// accepted all of them.
///
/// # Panics
/// Panics if a record changes what the BPF maps say about the local cluster, if the agent cannot
/// read a record that the apiserver has admitted, or if an incremental update has another result
/// than a complete one.
pub fn peer_records(input: &[u8]) -> bool {
    let local = LocalCluster::get();
    let mut reader = Reader {
        mirror: Mirror::new(local.admission_rules.clone()),
        copy: BTreeMap::new(),
        mesh: local.mesh.clone(),
        maps: local.maps.clone(),
    };

    let mut are_all_accepted = true;
    for record in split(input, SEPARATOR).take(MAX_RECORDS) {
        // A record without a second line is a deletion.
        let (key, value) = split_once(record, b"\n");
        let Ok(key) = str::from_utf8(key) else {
            return false;
        };

        are_all_accepted &= reader.receive(key, value);
        reader.update_maps();
    }

    // Let the drains of the peer progress.
    reader.mesh.set_time(NOW + 30);
    reader.update_maps();

    reader.check_copy();
    reader.check_maps();
    local.assert_unchanged_in(&reader.maps);
    reader.summarize();

    let counts = reader.mirror.counts();
    are_all_accepted && counts.refused.is_empty() && !counts.admitted.is_empty()
}

/// The parts of the local cluster that read the peer's records.
struct Reader {
    mirror: Mirror,
    /// The records that the mirror has written to the local store.
    copy: BTreeMap<String, Vec<u8>>,
    mesh: Mesh,
    maps: MapContents,
}

impl Reader {
    /// Handles a change in the peer's store. Returns false if it is refused, unless the mirror
    /// counts the refusal.
    fn receive(&mut self, key: &str, value: Option<&[u8]>) -> bool {
        let Some(value) = value else {
            let writes = self.mirror.delete(key);
            self.write(writes);
            return true;
        };

        if let Some(name) = key.strip_prefix("landbridge/shared/") {
            return self.receive_shared_record(name, value).is_some();
        }
        if key.starts_with("cilium/cluster-config/") {
            return self.receive_config(value).is_some();
        }

        let needs_zstd_frame = key.contains("/endpointslices/") && !value.starts_with(&ZSTD_MAGIC);
        let value = if needs_zstd_frame {
            uncompressed_zstd_frame(value)
        } else {
            value.to_vec()
        };
        let writes = self.mirror.upsert(key, Bytes::from(value));
        self.write(writes);
        true
    }

    /// Reads the record that says whether the peer publishes its backends as endpoint slices.
    fn receive_config(&mut self, value: &[u8]) -> Option<()> {
        let config = ClusterConfig::decode(&peer_name(), MaxClusters::Of255, value).ok()?;

        let mode = config.capabilities.endpoint_slices_export_mode;
        if mode == EndpointSlicesExportMode::EndpointSlicesOnly && self.copy.is_empty() {
            self.mirror = Mirror::new(LocalCluster::get().admission_rules.clone()).with_slices();
        }
        Some(())
    }

    /// Reads one of the records that describe the peer as a whole. Agents get a copy of some.
    fn receive_shared_record(&mut self, name: &str, value: &[u8]) -> Option<()> {
        let peer = peer_name();
        let (key, admitted) = match name {
            "drains" => (Drains::copy_key(&peer), admit_drains(value)),
            "trust-bundle" => (TrustBundle::copy_key(&peer), admit_trust_bundle(value)),
            "confirmations" => (Confirmations::copy_key(&peer), admit_confirmations(value)),
            "authentication-rules" => (
                AuthenticationRules::copy_key(&peer),
                admit_authentication_rules(value),
            ),
            "clients" => return admit_client_view(value).map(drop),
            "facts" => return admit_version(value).map(drop),
            "wanted-labels" => return admit_wanted_labels(value).ok().map(drop),
            "store-endpoints" => return StoreEndpoints::decode(name, value).ok().map(drop),
            _ => return None,
        };

        self.apply(&key.to_string(), Some(&admitted.ok()?));
        Some(())
    }

    fn write(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::Put { key, value } => {
                    self.apply(&key, Some(&value));
                    self.copy.insert(key, value);
                }
                Write::Delete { key } => {
                    self.apply(&key, None);
                    self.copy.remove(&key);
                }
            }
        }
    }

    fn apply(&mut self, key: &str, value: Option<&[u8]>) {
        let is_of_peer = key.split('/').any(|part| part == peer_name().as_str());
        assert!(is_of_peer, "the peer has written {key}");

        if let Err(error @ (ApplyError::Record(_) | ApplyError::Key(_))) =
            self.mesh.apply(key, value)
        {
            panic!("the agent cannot read an admitted record: {error}");
        }
    }

    fn update_maps(&mut self) {
        for write in self.mesh.pass(&self.maps).writes {
            self.maps.apply(&write);
        }
    }

    /// Checks that the mirror's single writes add up to what it would write after a restart.
    fn check_copy(&self) {
        let epoch_key = Epoch::copy_key(&peer_name());
        let records = self
            .copy
            .iter()
            .filter(|(key, _)| **key != epoch_key)
            .map(|(key, value)| (key.as_str(), value.as_slice()));

        let mut missing_writes = self.mirror.diff(records);
        missing_writes
            .retain(|write| !matches!(write, Write::Put { key, .. } if *key == epoch_key));
        assert_eq!(missing_writes, []);
    }

    /// Checks that the incremental passes add up to what the agent would compute from scratch.
    fn check_maps(&mut self) {
        self.mesh.recompute();
        let mut desired = self.mesh.desired();

        // The agent does not search all pods whenever one is deleted. So it keeps the rule for a named
        // port after the last pod of an identity has gone, when that rule can match no packet.
        if self.has_port_rule_without_pods() {
            desired.endpoints.clone_from(&self.maps.endpoints);
            desired.ip_blocks.clone_from(&self.maps.ip_blocks);
            desired.policy.clone_from(&self.maps.policy);
        }
        assert_eq!(desired.writes(&self.maps, true), []);
    }

    /// Whether a rule for a port names an identity of the peer that no address has.
    fn has_port_rule_without_pods(&self) -> bool {
        let peer_id = LocalCluster::get().admission_rules.origin.cluster_id;
        let has_pods = |identity| {
            let mut entries = self.maps.ipcache.values().chain(self.maps.cidrs.values());
            entries.any(|entry| entry.identity == identity)
        };

        self.maps.policy.keys().any(|rule| {
            rule.port_prefix_len > 0
                && peer_id.owns(NumericIdentity(rule.peer))
                && !has_pods(rule.peer)
        })
    }

    /// Computes what the other parts of the agent derive from the records.
    fn summarize(&self) {
        let mesh = &self.mesh;

        mesh.applied_drains(&self.maps);
        mesh.balanced_services(&self.maps, &BalancedServices::default());
        mesh.drained_backends();
        mesh.encryption_plan();
        mesh.fences();
        mesh.next_traffic_change();
        mesh.prefilter();
        mesh.problems();
        mesh.remote_nodes();
        mesh.services();
        mesh.wanted_certificates();
    }
}

/// Returns a Zstandard frame that holds `content` in a single raw block. That lets the fuzzer change
/// the content without having to keep a compressed form valid.
fn uncompressed_zstd_frame(content: &[u8]) -> Vec<u8> {
    // The frame has no optional fields, and a window of 1 MiB.
    const FRAME_HEADER: [u8; 2] = [0, 10 << 3];
    const LAST_BLOCK: usize = 1;

    let block_header = ((content.len() << 3) | LAST_BLOCK).to_le_bytes();
    [&ZSTD_MAGIC[..], &FRAME_HEADER, &block_header[..3], content].concat()
}

fn split<'a>(bytes: &'a [u8], separator: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = Some(bytes);
    std::iter::from_fn(move || {
        let (part, after) = split_once(rest?, separator);
        rest = after;
        Some(part)
    })
}

/// Returns the bytes before the first separator, and the bytes after it if there is one.
fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> (&'a [u8], Option<&'a [u8]>) {
    let position = bytes
        .windows(separator.len())
        .position(|window| window == separator);

    match position {
        Some(end) => (&bytes[..end], Some(&bytes[end + separator.len()..])),
        None => (bytes, None),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_peer_records_corpus_has_its_known_results() {
        landbridge_lab::replay_corpus("peer-records", super::peer_records);
    }
}
