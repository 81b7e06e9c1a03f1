//! A wrapper for small BPF maps whose content is always replaced as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use aya::{Ebpf, Pod};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::generation::Generation;
use crate::typed_map::{Entries as _, KernelMap};

/// A BPF map with a userspace copy of its entries, so that writing unchanged content needs no
/// system call.
pub(crate) struct CachedMap<K, V> {
    map: KernelMap<K, V>,
    /// The cached content of the map, or `None` before the first write and after an error.
    entries: Option<BTreeMap<K, V>>,
}

impl<K, V> CachedMap<K, V>
where
    K: Pod + Ord + Default + Debug + Send,
    V: Pod + PartialEq + Default + Debug + Send,
{
    /// Takes ownership of the BPF map `name` from a loaded object file.
    pub(crate) fn take(
        object: &mut Ebpf,
        name: &'static str,
        size: u32,
    ) -> Result<Self, DatapathError> {
        Ok(Self {
            map: KernelMap::new(name, size, take(object, name)?)?,
            entries: None,
        })
    }

    /// Makes the BPF map equal to `new_entries`, writing only the entries that differ.
    pub(crate) fn replace(
        &mut self,
        new_entries: BTreeMap<K, V>,
        generation: &mut Generation,
    ) -> Result<(), MapError> {
        let mut map = self.map.borrow(generation);
        let current_entries = match self.entries.take() {
            Some(entries) => entries,
            None => map.entries()?,
        };

        for key in current_entries.keys() {
            if !new_entries.contains_key(key) {
                map.remove(key)?;
            }
        }
        for (key, value) in &new_entries {
            if current_entries.get(key) != Some(value) {
                map.upsert(key, value)?;
            }
        }

        self.entries = Some(new_entries);
        Ok(())
    }

    /// Replaces the content of a BPF map that is used as a set, and whose values are therefore unused.
    pub(crate) fn replace_keys(
        &mut self,
        keys: &BTreeSet<K>,
        generation: &mut Generation,
    ) -> Result<(), MapError> {
        let new_entries = keys.iter().map(|key| (*key, V::default())).collect();
        self.replace(new_entries, generation)
    }
}
