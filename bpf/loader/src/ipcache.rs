//! Access to the ipcache, which maps IP addresses to identities and nodes. It consists of an array
//! of hash buckets, and an overflow hash map for the addresses whose bucket is full.
//!
//! [`landbridge_bpf_verdict::ipcache`] defines the bucket layout and the order of writes.

use std::collections::BTreeMap;
use std::path::Path;

use aya::maps::{Map, MapData};
use landbridge_bpf_maps::{Address, IpcacheEntry, IpcacheLine};
use landbridge_bpf_verdict::ipcache::{Storage, add, entries, index_of, remove, replace};

use crate::error::MapError;
use crate::map_specs::{self, IPCACHE};
use crate::mmap_array::MmapArray;
use crate::typed_map::{Entries, KernelMap};

/// The ipcache, which consists of the bucket array `IPCACHE` and the overflow map `IPCACHE_REST`.
#[derive(Debug)]
pub(crate) struct Ipcache {
    lines: MmapArray<IpcacheLine>,
    rest: KernelMap<Address, IpcacheEntry>,
    /// The total number of addresses in `IPCACHE` and `IPCACHE_REST`. It is limited to the number
    /// of buckets.
    len: u32,
}

impl Ipcache {
    pub(crate) fn new(
        lines: MmapArray<IpcacheLine>,
        rest: KernelMap<Address, IpcacheEntry>,
    ) -> Result<Self, MapError> {
        let overflow_count = rest.entries()?.len();
        let mut ipcache = Self {
            lines,
            rest,
            len: 0,
        };

        let bucket_entry_count: usize = (0..ipcache.lines.len())
            .map(|index| ipcache.entries_of(index).count())
            .sum();
        ipcache.len = u32::try_from(bucket_entry_count + overflow_count).unwrap_or(u32::MAX);
        Ok(ipcache)
    }

    /// Opens the pinned bucket array at `lines` and the pinned overflow hash map at `rest`.
    pub(crate) fn open(lines: &Path, rest: &Path) -> Result<Self, MapError> {
        let open = |pin| MapData::from_pin(pin).map_err(MapError::reading(IPCACHE));
        let len = map_specs::read(IPCACHE, lines)?.max_entries;
        Self::new(
            MmapArray::new(IPCACHE, len, &Map::Array(open(lines)?))?,
            KernelMap::new(IPCACHE, len, Map::HashMap(open(rest)?))?,
        )
    }

    fn entries_of(&self, index: u32) -> impl Iterator<Item = (Address, IpcacheEntry)> + use<> {
        entries(
            &self.lines.get(index).unwrap_or_default(),
            index,
            self.lines.len(),
        )
    }

    fn line_of(&mut self, address: &Address) -> Line<'_> {
        Line {
            index: index_of(address, self.lines.len()),
            lines: &mut self.lines,
            rest: &mut self.rest,
        }
    }
}

impl Entries<Address, IpcacheEntry> for Ipcache {
    fn upsert(&mut self, address: &Address, entry: &IpcacheEntry) -> Result<(), MapError> {
        let size = self.lines.len();
        let is_full = self.len >= size;
        let mut line = self.line_of(address);

        if replace(&mut line, address, *entry)? {
            return Ok(());
        }
        if is_full {
            return Err(MapError::Full { map: IPCACHE, size });
        }

        add(&mut line, address, *entry)?;
        self.len += 1;
        Ok(())
    }

    fn remove(&mut self, address: &Address) -> Result<bool, MapError> {
        let was_there = remove(&mut self.line_of(address), address)?;
        self.len -= u32::from(was_there);
        Ok(was_there)
    }

    fn get(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        let bucket_entry = self
            .entries_of(index_of(address, self.lines.len()))
            .find(|(stored_address, _)| stored_address == address);
        bucket_entry.map_or_else(|| self.rest.get(address), |(_, entry)| Ok(Some(entry)))
    }

    fn entries(&self) -> Result<BTreeMap<Address, IpcacheEntry>, MapError> {
        let rest = self.rest.entries()?;
        Ok((0..self.lines.len())
            .flat_map(|index| self.entries_of(index))
            .chain(rest)
            .collect())
    }
}

/// One ipcache bucket, together with the hash map for addresses that overflow the bucket.
struct Line<'a> {
    index: u32,
    lines: &'a mut MmapArray<IpcacheLine>,
    rest: &'a mut KernelMap<Address, IpcacheEntry>,
}

impl Storage for Line<'_> {
    type Error = MapError;

    fn line(&self) -> IpcacheLine {
        self.lines.get(self.index).unwrap_or_default()
    }

    fn write(&mut self, word: usize, value: u64) {
        let written = self.lines.write_word(self.index, word, value);
        debug_assert!(written, "bucket {} has a word {word}", self.index);
    }

    fn is_in_rest(&self, address: &Address) -> Result<bool, MapError> {
        self.rest.get(address).map(|entry| entry.is_some())
    }

    fn put_into_rest(&mut self, address: &Address, entry: IpcacheEntry) -> Result<(), MapError> {
        self.rest.upsert(address, &entry)
    }

    fn remove_from_rest(&mut self, address: &Address) -> Result<bool, MapError> {
        self.rest.remove(address)
    }
}
