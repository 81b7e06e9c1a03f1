//! A BPF array that is mapped into the memory of this process, so that access needs no system call.

use std::marker::PhantomData;
use std::os::fd::AsFd as _;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicU64, Ordering};

use aya::Pod;
use aya::maps::{Map, MapData};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::error::MapError;

/// A `BPF_MAP_TYPE_ARRAY` with the flag `BPF_F_MMAPABLE`.
///
/// BPF programs see every write immediately, even a half-written entry. An entry that the programs
/// may be reading must therefore only be written one word at a time.
#[derive(Debug)]
pub(crate) struct MmapArray<V> {
    memory: NonNull<V>,
    len: u32,
    entry_type: PhantomData<V>,
}

#[expect(
    unsafe_code,
    reason = "the pointer prevents the automatic implementation"
)]
// SAFETY: this value owns the mapping, and its entries are plain bytes.
unsafe impl<V: Pod + Send> Send for MmapArray<V> {}
#[expect(
    unsafe_code,
    reason = "the pointer prevents the automatic implementation"
)]
// SAFETY: methods with a shared reference only read entries, or write whole words atomically.
unsafe impl<V: Pod + Sync> Sync for MmapArray<V> {}

impl<V: Pod> MmapArray<V> {
    /// The size of an array entry in bytes, which is the same in this process and in the kernel.
    const SIZE: usize = {
        assert!(
            size_of::<V>().is_multiple_of(8),
            "the kernel would add padding between the entries"
        );
        size_of::<V>()
    };

    /// Maps the whole BPF array into the memory of this process.
    ///
    /// # Errors
    /// [`MapError::Mmap`] if the kernel refuses the mapping.
    pub(crate) fn new(name: &'static str, len: u32, map: &Map) -> Result<Self, MapError> {
        let mmap_error = |source| MapError::Mmap { map: name, source };
        let Map::Array(array) = map else {
            return Err(mmap_error(std::io::ErrorKind::InvalidInput.into()));
        };
        Self::map_into_memory(len, array).map_err(|error| mmap_error(error.into()))
    }

    fn map_into_memory(len: u32, array: &MapData) -> rustix::io::Result<Self> {
        let flags = MapFlags::SHARED;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        #[expect(unsafe_code, reason = "mapping memory is unsafe")]
        // SAFETY: the kernel chooses the address, so that no other mapping is replaced.
        let memory = unsafe {
            mmap(
                null_mut(),
                Self::bytes(len),
                access,
                flags,
                array.fd().as_fd(),
                0,
            )?
        };

        let memory = NonNull::new(memory.cast()).ok_or(rustix::io::Errno::NOMEM)?;
        Ok(Self {
            memory,
            len,
            entry_type: PhantomData,
        })
    }

    fn bytes(len: u32) -> usize {
        Self::SIZE * len as usize
    }

    pub(crate) const fn len(&self) -> u32 {
        self.len
    }

    /// Reads an array entry. Returns `None` if the index is out of range.
    pub(crate) fn get(&self, index: u32) -> Option<V> {
        let index = (index < self.len).then_some(index as usize)?;
        #[expect(
            unsafe_code,
            reason = "the memory cannot be a slice, because BPF programs may write to it"
        )]
        // SAFETY: the entry is within the mapping and aligned, and all bytes are valid for its type.
        Some(unsafe { self.memory.add(index).read_volatile() })
    }

    /// Returns an eight-byte word of an array entry as an atomic, or `None` if an index is out of
    /// range.
    fn atomic(&self, index: u32, word: usize) -> Option<&AtomicU64> {
        if index >= self.len || word >= Self::SIZE / size_of::<u64>() {
            return None;
        }

        #[expect(
            unsafe_code,
            reason = "the memory cannot be a slice, because BPF programs may write to it"
        )]
        // SAFETY: the word is within the mapping. It is aligned, because entries consist of whole words and
        // the mapping starts at a page. All other writers access the word atomically, too.
        Some(unsafe {
            AtomicU64::from_ptr(
                self.memory
                    .add(index as usize)
                    .cast::<u64>()
                    .add(word)
                    .as_ptr(),
            )
        })
    }

    /// Reads a 64-bit word of an array entry with acquire ordering. Returns `None` if an index is
    /// out of range.
    pub(crate) fn word(&self, index: u32, word: usize) -> Option<u64> {
        Some(self.atomic(index, word)?.load(Ordering::Acquire))
    }

    /// Atomically writes a 64-bit word of an array entry with release ordering. Returns false if an
    /// index is out of range.
    #[must_use]
    pub(crate) fn write_word(&self, index: u32, word: usize, value: u64) -> bool {
        self.atomic(index, word)
            .map(|word| word.store(value, Ordering::Release))
            .is_some()
    }

    /// Atomically replaces a 64-bit word of an array entry if its value is `old`. Returns whether
    /// the word was replaced.
    pub(crate) fn replace_word(&self, index: u32, word: usize, old: u64, new: u64) -> bool {
        self.atomic(index, word).is_some_and(|word| {
            word.compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire)
                .is_ok()
        })
    }

    /// Writes `values` to the array, starting at index `first`. Returns false if they do not fit.
    #[must_use]
    pub(crate) fn write(&mut self, first: u32, values: &[V]) -> bool {
        let Ok(count) = u32::try_from(values.len()) else {
            return false;
        };
        if first.checked_add(count).is_none_or(|end| end > self.len) {
            return false;
        }

        #[expect(
            unsafe_code,
            reason = "the memory cannot be a slice, because BPF programs may write to it"
        )]
        // SAFETY: the entries are within the mapping and aligned. `values` cannot overlap with it, because no
        // reference to the mapping exists.
        unsafe {
            let target = self.memory.add(first as usize);
            target.copy_from_nonoverlapping(NonNull::from(values).cast(), values.len());
        }
        true
    }
}

impl<V> Drop for MmapArray<V> {
    fn drop(&mut self) {
        #[expect(unsafe_code, reason = "unmapping memory is unsafe")]
        // SAFETY: this is the whole mapping, and no reference to it exists.
        let unmapped = unsafe {
            munmap(
                self.memory.as_ptr().cast(),
                size_of::<V>() * self.len as usize,
            )
        };
        debug_assert!(
            unmapped.is_ok(),
            "address and length are those of the mapping"
        );
    }
}
