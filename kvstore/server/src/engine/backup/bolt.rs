//! Reads and writes the file format of bbolt, the database in which etcd keeps its data.
//!
//! ```text
//! page 0, 1  meta: page size, root, number of pages, checksum
//! page 2     free pages: none
//! then       for each bucket a tree: leaves with keys and values │ branches │ …
//! last       root: the buckets, with the root of each tree
//! ```
//!
//! A page starts with its ID, kind, number of elements and number of overflow pages; then come the elements, then
//! their keys and values. All numbers are little-endian (bbolt, `internal/common/page.go` and `meta.go`).
//!
//! Files are written once, in one pass, and never changed.

mod read;
mod write;

pub(super) use read::Bolt;
pub use read::BoltError;
pub(super) use write::{Bucket, Entry, Layout};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The length in bytes of a bbolt page header, which is also the length of a page element.
const HEADER: usize = 16;
/// The length in bytes of the metadata in a bbolt meta page, excluding its checksum.
const META: usize = 56;

/// The flags that identify the type of a bbolt page.
const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREE_PAGES: u16 = 0x10;

/// The flag that marks a page element whose value is a bbolt bucket.
const IS_BUCKET: u32 = 1;

/// The 64-bit FNV-1a hash, which protects the meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::wal::disk::memory::MemoryDisk;
    use crate::wal::disk::{Access, Disk};

    type Content = Vec<(Vec<u8>, Vec<u8>)>;

    fn written(buckets: &[(&'static str, Content)]) -> Vec<u8> {
        fn entries(content: &Content) -> Vec<Entry<'_>> {
            content
                .iter()
                .map(|(key, value)| (key[..].into(), value[..].into()))
                .collect()
        }
        let buckets: Vec<_> = buckets
            .iter()
            .map(|(name, content)| (*name, entries(content)))
            .collect();
        let layout = Layout::new(&buckets);
        let mut bytes = Vec::new();
        layout.write(&mut bytes).unwrap();
        assert_eq!(bytes.len() as u64, layout.len());
        bytes
    }

    fn read_all(bytes: &[u8], bucket: &str) -> Result<Content, BoltError> {
        let disk = MemoryDisk::default();
        let path = Path::new("/db");
        disk.open(path, Access::Create)
            .unwrap()
            .write_all_at(bytes, 0)
            .unwrap();
        let bolt = Bolt::open(disk.open(path, Access::Read).unwrap())?;
        let mut found = Vec::new();
        bolt.for_each(bucket, &mut |key, value| {
            found.push((key.to_vec(), value.to_vec()));
        })?;
        Ok(found)
    }

    fn content(values: impl IntoIterator<Item = usize>) -> Content {
        (0u32..)
            .zip(values)
            .map(|(key, len)| (key.to_be_bytes().to_vec(), vec![b'v'; len]))
            .collect()
    }

    #[test]
    fn keys_too_long_to_share_a_page_are_read_as_written() {
        for key_len in [2_100, 9_000] {
            let entries: Content = (0..5)
                .map(|byte| (vec![byte; key_len], vec![byte]))
                .collect();
            let bytes = written(&[("long", entries.clone())]);
            assert_eq!(read_all(&bytes, "long").unwrap(), entries);
        }
    }

    #[test]
    fn buckets_of_any_size_are_read_as_written() {
        // One leaf, several leaves, values larger than a page, and branches of branches.
        for values in [
            vec![1],
            vec![100; 50],
            vec![5, 9_000, 5, 70_000, 5],
            vec![20; 30_000],
        ] {
            let (one, other) = (content(values), content([3]));
            let bytes = written(&[
                ("empty", Vec::new()),
                ("one", one.clone()),
                ("other", other.clone()),
            ]);
            assert_eq!(read_all(&bytes, "one").unwrap(), one);
            assert_eq!(read_all(&bytes, "other").unwrap(), other);
            assert_eq!(read_all(&bytes, "empty").unwrap(), []);
            assert_eq!(read_all(&bytes, "missing").unwrap(), []);
        }
    }

    proptest! {
        /// Damage is an error or other content, but no panic and no endless loop.
        #[test]
        fn damaged_files_are_read_safely(at in any::<prop::sample::Index>(), byte in any::<u8>(), len in any::<prop::sample::Index>()) {
            let mut bytes = written(&[("one", content([100; 300])), ("other", content([3]))]);
            let at = at.index(bytes.len());
            bytes[at] = byte;
            drop(read_all(&bytes, "one"));
            bytes.truncate(len.index(bytes.len()));
            drop(read_all(&bytes, "one"));
        }
    }
}
