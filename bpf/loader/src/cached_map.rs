//! A small map whose writer always knows its complete content.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use aya::{Ebpf, Pod};

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::generation::Generation;
use crate::typed_map::{Entries as _, KernelMap};

/// A map with a copy of its entries, so that unchanged content costs no system call.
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
    /// Takes the map out of a loaded object.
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

    /// Makes the BPF map equal to `desired`, writing only the entries that differ.
    pub(crate) fn replace(
        &mut self,
        desired: BTreeMap<K, V>,
        generation: &mut Generation,
    ) -> Result<(), MapError> {
        let mut map = self.map.borrow(generation);
        let actual = match self.entries.take() {
            Some(entries) => entries,
            None => map.entries()?,
        };

        for key in actual.keys() {
            if !desired.contains_key(key) {
                map.remove(key)?;
            }
        }
        for (key, value) in &desired {
            if actual.get(key) != Some(value) {
                map.upsert(key, value)?;
            }
        }

        self.entries = Some(desired);
        Ok(())
    }

    /// Like [`Self::replace`], for a map whose values have no meaning.
    pub(crate) fn replace_keys(
        &mut self,
        keys: &BTreeSet<K>,
        generation: &mut Generation,
    ) -> Result<(), MapError> {
        let desired = keys.iter().map(|key| (*key, V::default())).collect();
        self.replace(desired, generation)
    }
}
