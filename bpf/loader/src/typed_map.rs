//! Typed key-value access to BPF hash maps, LPM tries, and hash tables that are built from arrays.

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::AsFd as _;

use aya::Pod;
use aya::maps::{HashMap, IterableMap as _, Map, MapData};

use crate::batch::{self, PartialBatch};
use crate::error::{MapError, errno};
use crate::generation::{Change, Generation};

/// Reads and writes the entries of a BPF map. Every write invalidates the flow cache.
///
/// The accessor methods of [`DatapathMaps`](crate::DatapathMaps) return this type.
#[derive(Debug)]
pub struct TypedMap<'a, K, V> {
    map: &'a mut dyn Entries<K, V>,
    generation: &'a mut Generation,
}

/// The key-value operations that each kind of BPF map implements for [`TypedMap`].
pub(crate) trait Entries<K, V>: fmt::Debug + Send {
    fn borrow<'a>(&'a mut self, generation: &'a mut Generation) -> TypedMap<'a, K, V>
    where
        Self: Sized,
    {
        TypedMap {
            map: self,
            generation,
        }
    }

    fn upsert(&mut self, key: &K, value: &V) -> Result<(), MapError>;

    /// Writes map entries in the given order. An error includes the number of entries written.
    fn upsert_all(&mut self, keys: &[K], values: &[V]) -> Result<(), (usize, MapError)> {
        for (index, (key, value)) in keys.iter().zip(values).enumerate() {
            self.upsert(key, value).map_err(|error| (index, error))?;
        }
        Ok(())
    }

    /// Removes a key from the map, and returns whether the key existed.
    fn remove(&mut self, key: &K) -> Result<bool, MapError>;

    /// Removes keys from the map in the given order, skipping missing keys. An error includes the
    /// number of keys processed.
    fn remove_all(&mut self, keys: &[K]) -> Result<(), (usize, MapError)> {
        for (index, key) in keys.iter().enumerate() {
            self.remove(key).map_err(|error| (index, error))?;
        }
        Ok(())
    }

    fn get(&self, key: &K) -> Result<Option<V>, MapError>;

    fn entries(&self) -> Result<BTreeMap<K, V>, MapError>;
}

/// A BPF hash map or LPM trie.
#[derive(Debug)]
pub(crate) struct KernelMap<K, V> {
    name: &'static str,
    size: u32,
    /// Whether the map is an LPM trie, in which the kernel looks up the longest prefix instead of
    /// the exact key.
    is_trie: bool,
    map: HashMap<MapData, K, V>,
}

impl<K: Pod + Ord + Default, V: Pod + Default> KernelMap<K, V> {
    pub(crate) fn new(name: &'static str, size: u32, map: Map) -> Result<Self, MapError> {
        let is_trie = matches!(map, Map::LpmTrie(_));
        // Treat a trie as a hash map. Both use the same system calls, and the key types for tries
        // already include the prefix length.
        let map = if let Map::LpmTrie(data) = map {
            Map::HashMap(data)
        } else {
            map
        };
        let map = HashMap::try_from(map).map_err(MapError::reading(name))?;
        Ok(Self {
            name,
            size,
            is_trie,
            map,
        })
    }

    /// Looks up a key as a BPF program would. In an LPM trie, this finds the longest matching
    /// prefix instead of the exact key.
    pub(crate) fn find(&self, key: &K) -> Result<Option<V>, MapError> {
        match self.map.get(key, 0) {
            Ok(value) => Ok(Some(value)),
            Err(aya::maps::MapError::KeyNotFound) => Ok(None),
            Err(error) => Err(MapError::reading(self.name)(error)),
        }
    }
}

impl<K, V> Entries<K, V> for KernelMap<K, V>
where
    K: Pod + Ord + Default + fmt::Debug + Send,
    V: Pod + Default + fmt::Debug + Send,
{
    fn upsert(&mut self, key: &K, value: &V) -> Result<(), MapError> {
        self.map
            .insert(key, value, 0)
            .map_err(|source| MapError::writing(self.name, self.size, source))
    }

    fn upsert_all(&mut self, keys: &[K], values: &[V]) -> Result<(), (usize, MapError)> {
        batch::update(self.map.map().fd().as_fd(), keys, values).map_err(
            |PartialBatch { written, source }| {
                (
                    written,
                    MapError::writing(self.name, self.size, source.into()),
                )
            },
        )
    }

    fn remove(&mut self, key: &K) -> Result<bool, MapError> {
        match self.map.remove(key) {
            Ok(()) => Ok(true),
            Err(error) if errno(&error) == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(MapError::reading(self.name)(error)),
        }
    }

    fn remove_all(&mut self, keys: &[K]) -> Result<(), (usize, MapError)> {
        remove_keys(self.name, self.map.map(), keys)
    }

    fn get(&self, key: &K) -> Result<Option<V>, MapError> {
        if self.is_trie {
            return Ok(self.entries()?.remove(key));
        }
        self.find(key)
    }

    fn entries(&self) -> Result<BTreeMap<K, V>, MapError> {
        let mut entries = Vec::new();
        batch::read(self.map.map().fd().as_fd(), |key, value| {
            entries.push((key, value));
        })
        .map_err(|source| MapError::reading(self.name)(source.into()))?;
        Ok(entries.into_iter().collect())
    }
}

impl<K: Pod + Default, V: Pod + Default> KernelMap<K, V> {
    pub(crate) fn remove_matching(
        &self,
        is_match: impl Fn(&K, &V) -> bool,
    ) -> Result<(), MapError> {
        remove_matching(self.name, self.map.map(), is_match)
    }
}

/// Removes the keys that exist. An error comes with the number of keys that were processed before it.
fn remove_keys<K: Pod>(
    name: &'static str,
    map: &MapData,
    keys: &[K],
) -> Result<(), (usize, MapError)> {
    let mut processed_count = 0;
    while let Err(PartialBatch { written, source }) =
        batch::delete(map.fd().as_fd(), &keys[processed_count..])
    {
        processed_count += written;
        if source.raw_os_error() != Some(libc::ENOENT) {
            return Err((processed_count, MapError::reading(name)(source.into())));
        }
        // The batch stopped at a key that does not exist, so continue after that key.
        processed_count += 1;
    }
    Ok(())
}

/// Reads a whole map that the BPF programs write, and removes the entries that match.
pub(crate) fn remove_matching<K: Pod + Default, V: Pod + Default>(
    name: &'static str,
    map: &MapData,
    is_match: impl Fn(&K, &V) -> bool,
) -> Result<(), MapError> {
    let mut keys = Vec::new();
    batch::read(map.fd().as_fd(), |key, value| {
        if is_match(&key, &value) {
            keys.push(key);
        }
    })
    .map_err(|source| MapError::reading(name)(source.into()))?;

    remove_keys(name, map, &keys).map_err(|(_, error)| error)
}

impl<K: Pod + Ord + Default, V: Pod + Default> TypedMap<'_, K, V> {
    /// Inserts or replaces an entry. Readers see either the old or the new value.
    ///
    /// # Errors
    /// [`MapError::Full`] if there is no room for a new key, and [`MapError::Kernel`] for other refusals.
    pub fn upsert(&mut self, key: &K, value: &V) -> Result<(), MapError> {
        let _change = Change::of(self.generation)?;
        self.map.upsert(key, value)
    }

    /// Removes a key from the map, and returns whether the key existed.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses the call.
    pub fn remove(&mut self, key: &K) -> Result<bool, MapError> {
        let _change = Change::of(self.generation)?;
        self.map.remove(key)
    }

    /// Inserts or replaces map entries in the given order, with one system call.
    ///
    /// # Errors
    /// The same errors as [`TypedMap::upsert`], with the number of entries written before the error.
    pub fn upsert_all(&mut self, entries: &[(K, V)]) -> Result<(), (usize, MapError)> {
        let _change = Change::of(self.generation).map_err(|error| (0, error))?;
        let (keys, values): (Vec<K>, Vec<V>) = entries.iter().copied().unzip();
        self.map.upsert_all(&keys, &values)
    }

    /// Removes keys from the map in the given order with batched system calls, skipping missing keys.
    ///
    /// # Errors
    /// The same errors as [`TypedMap::remove`], with the number of keys processed before the error.
    pub fn remove_all(&mut self, keys: &[K]) -> Result<(), (usize, MapError)> {
        let _change = Change::of(self.generation).map_err(|error| (0, error))?;
        self.map.remove_all(keys)
    }

    /// Returns the value of a key.
    ///
    /// For a trie it reads all entries, because the kernel cannot look up the exact key.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses the call.
    pub fn get(&self, key: &K) -> Result<Option<V>, MapError> {
        self.map.get(key)
    }

    /// Returns all entries of the BPF map. Each system call reads about a thousand entries.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses the call.
    pub fn entries(&self) -> Result<BTreeMap<K, V>, MapError> {
        self.map.entries()
    }
}
