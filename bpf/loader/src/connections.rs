//! Userspace access to the connection tracking table of the BPF programs. The algorithm is in
//! `landbridge_bpf_verdict::connection_table`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{Ordering, fence};

use aya::Ebpf;
use landbridge_bpf_maps::{
    CONNECTIONS_PER_GROUP, Connection, ConnectionEntry, ConnectionGroup, ConnectionKey, Progress,
};
use landbridge_bpf_verdict::connection_table::{
    Group, Location, SECRET_WORDS, find, find_fingerprint, fingerprint_of, insert, is_occupied,
    locate, read_fields, side_hash, unpack_state,
};
use landbridge_bpf_verdict::memory_order::Barrier;

use crate::error::{DatapathError, MapError};
use crate::map_sizes::{MapSizes, SLOTS_PER_CONNECTION_GROUP};
use crate::map_specs::{CONNECTION_STATES, CONNECTIONS};
use crate::map_usage::now;
use crate::mmap_array::MmapArray;
use crate::typed_map::Entries;

/// The connection tracking table, which consists of the `CONNECTION_STATES` and `CONNECTIONS` maps.
#[derive(Debug)]
pub(crate) struct Connections {
    /// The state of each slot of the connection table, by hash bucket (group). An extra entry at
    /// the end holds the secret hash key.
    groups: MmapArray<ConnectionGroup>,
    slots: MmapArray<Connection>,
}

impl Connections {
    /// Maps the two arrays of the connection table into memory, and generates the secret hash key
    /// if the arrays are new.
    pub(crate) fn of(object: &Ebpf, sizes: &MapSizes) -> Result<Self, DatapathError> {
        let map = |name| object.map(name).ok_or(DatapathError::Missing(name));
        let states = map(CONNECTION_STATES)?;
        let connections = map(CONNECTIONS)?;

        let groups = sizes.connection_groups();
        let table = Self {
            groups: MmapArray::new(CONNECTION_STATES, groups + 1, states)?,
            slots: MmapArray::new(
                CONNECTIONS,
                groups * SLOTS_PER_CONNECTION_GROUP,
                connections,
            )?,
        };

        if table.secret() == [0; SECRET_WORDS] {
            let random = RandomState::new();
            for word in 0..SECRET_WORDS {
                let written = table.groups.write_word(groups, word, random.hash_one(word));
                debug_assert!(written, "the map has one entry more than there are groups");
            }
        }
        Ok(table)
    }

    fn secret(&self) -> [u64; SECRET_WORDS] {
        std::array::from_fn(|word| {
            self.groups
                .word(self.groups.len() - 1, word)
                .unwrap_or_default()
        })
    }

    /// Returns the bucket of the connection table that `key` hashes to, and the key's fingerprint.
    fn place(&self, key: &ConnectionKey) -> (Slots<'_>, u32) {
        let secret = self.secret();
        let Location { group, fingerprint } =
            locate(key, self.groups.len() - 1, |address, port| {
                side_hash(address, port, |word| secret[word])
            });
        (Slots { table: self, group }, fingerprint)
    }

    /// Passes all connections to `visit`, including expired ones that are still in the table.
    pub(crate) fn each(&self, mut visit: impl FnMut(ConnectionKey, ConnectionEntry)) {
        for group in 0..self.groups.len() - 1 {
            let slots = Slots { table: self, group };
            for slot in 0..CONNECTIONS_PER_GROUP {
                if let Some((key, entry)) = slots.entry(slot) {
                    visit(key, entry);
                }
            }
        }
    }
}

impl Entries<ConnectionKey, ConnectionEntry> for Connections {
    fn upsert(&mut self, key: &ConnectionKey, entry: &ConnectionEntry) -> Result<(), MapError> {
        let (group, fingerprint) = self.place(key);
        let previous_state = insert(
            &group,
            find_fingerprint(&group, fingerprint),
            key,
            fingerprint,
            entry,
            now(),
        );
        previous_state.map(drop).ok_or(MapError::Full {
            map: CONNECTIONS,
            size: self.slots.len(),
        })
    }

    fn remove(&mut self, key: &ConnectionKey) -> Result<bool, MapError> {
        let (group, fingerprint) = self.place(key);
        let Some(slot) = find(&group, key, fingerprint) else {
            return Ok(false);
        };
        let state = group.state(slot);
        Ok(is_occupied(state) && group.compare_exchange(slot, state, 0))
    }

    fn get(&self, key: &ConnectionKey) -> Result<Option<ConnectionEntry>, MapError> {
        let (group, fingerprint) = self.place(key);
        Ok(find(&group, key, fingerprint)
            .and_then(|slot| group.entry(slot))
            .filter(|(stored_key, _)| stored_key == key)
            .map(|(_, entry)| entry))
    }

    fn entries(&self) -> Result<BTreeMap<ConnectionKey, ConnectionEntry>, MapError> {
        let mut entries = BTreeMap::new();
        self.each(|key, entry| {
            entries.insert(key, entry);
        });
        Ok(entries)
    }
}

/// One hash bucket of the connection table. Each of its slots can hold one connection.
struct Slots<'a> {
    table: &'a Connections,
    group: u32,
}

impl Slots<'_> {
    #[expect(clippy::cast_possible_truncation, reason = "a group has a few slots")]
    const fn index(&self, slot: usize) -> u32 {
        self.group * SLOTS_PER_CONNECTION_GROUP + slot as u32
    }

    fn connection(&self, slot: usize) -> Option<Connection> {
        self.table.slots.get(self.index(slot))
    }

    /// Returns the connection at index `slot` of this hash bucket, or `None` if that index is unused.
    fn entry(&self, slot: usize) -> Option<(ConnectionKey, ConnectionEntry)> {
        let state = self.state(slot);
        if !is_occupied(state) {
            return None;
        }

        let connection = read_fields(self, slot, fingerprint_of(state), || self.connection(slot))??;
        let mut entry = unpack_state(state);
        entry.peer = connection.peer;
        entry.flags |= connection.flags & ConnectionEntry::PROXIED;
        Some((connection.key, entry))
    }
}

impl Barrier for Slots<'_> {
    fn barrier(&self) {
        fence(Ordering::AcqRel);
    }
}

impl Group for Slots<'_> {
    fn state(&self, slot: usize) -> u64 {
        self.table.groups.word(self.group, slot).unwrap_or_default()
    }

    fn set_state(&self, slot: usize, state: u64) {
        let written = self.table.groups.write_word(self.group, slot, state);
        debug_assert!(written, "slot {slot} exists in every group");
    }

    fn compare_exchange(&self, slot: usize, old: u64, new: u64) -> bool {
        self.table.groups.replace_word(self.group, slot, old, new)
    }

    fn has_key(&self, slot: usize, key: &ConnectionKey) -> bool {
        self.connection(slot)
            .is_some_and(|connection| connection.key == *key)
    }

    fn write_key(&self, slot: usize, key: &ConnectionKey, peer: u32) {
        let connection = Connection {
            key: *key,
            peer,
            flags: 0,
            progress: Progress::default(),
        };
        for (word, value) in connection.words().into_iter().enumerate() {
            let written = self.table.slots.write_word(self.index(slot), word, value);
            debug_assert!(written, "slot {slot} exists in every group");
        }
    }
}
