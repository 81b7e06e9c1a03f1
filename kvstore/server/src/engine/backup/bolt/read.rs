//! Reads the buckets of a bbolt database file. Every offset is validated, because the file may be
//! damaged.

use std::io;
use std::sync::Arc;

use super::{BRANCH_PAGE, HEADER, IS_BUCKET, LEAF_PAGE, MAGIC, META, VERSION, fnv1a};
use crate::wal::disk::{DiskFile, read_exact_at};

/// The supported page sizes, 1 to 64 KiB. The second meta page starts at one of these offsets.
const PAGE_SIZES: [u64; 7] = [
    1 << 10,
    1 << 11,
    1 << 12,
    1 << 13,
    1 << 14,
    1 << 15,
    1 << 16,
];

/// The maximum depth of a bbolt B+ tree. Even the largest valid file has fewer levels.
const MAX_LEVELS: usize = 64;

/// The reasons for which a bbolt database file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    #[error("not an etcd database")]
    NoDatabase,
    #[error("page {page} of the database is damaged")]
    Damaged { page: u64 },
    #[error("cannot read the database")]
    Io(#[from] io::Error),
}

/// A bbolt database file that is open for reading.
#[derive(Debug)]
pub(in crate::engine::backup) struct Bolt {
    file: Arc<dyn DiskFile>,
    page_size: u64,
    root: u64,
    /// The number of pages in the database file.
    pages: u64,
}

/// The fields of a meta page that are needed to read the file.
struct Meta {
    /// The ID of the transaction that wrote the meta page.
    transaction: u64,
    page_size: u64,
    root: u64,
    /// The number of pages in the file.
    pages: u64,
}

impl Meta {
    /// Reads the meta page at `offset`. Returns `None` if there is no valid meta page at that
    /// offset.
    fn read(file: &dyn DiskFile, offset: u64) -> Option<Self> {
        let mut bytes = [0; HEADER + META + 8];
        read_exact_at(file, &mut bytes, offset).ok()?;
        let meta = bytes.get(HEADER..)?;

        let is_valid = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, META)? == fnv1a(meta.get(..META)?);
        let page_size = u64::from(u32_at(meta, 8)?);
        if !is_valid || !PAGE_SIZES.contains(&page_size) || ![0, page_size].contains(&offset) {
            return None;
        }

        Some(Self {
            transaction: u64_at(meta, 48)?,
            page_size,
            root: u64_at(meta, 16)?,
            pages: u64_at(meta, 40)?,
        })
    }
}

/// A bbolt page, including the overflow pages into which its content extends.
struct Page {
    id: u64,
    kind: u16,
    count: usize,
    bytes: Vec<u8>,
}

/// An item in a bbolt page: a key together with a value, a nested bucket or a child page.
struct Element<'a> {
    key: &'a [u8],
    content: Content<'a>,
}

enum Content<'a> {
    Value(&'a [u8]),
    /// The ID of a bucket's root page, and the inline page that is used instead if the ID is 0.
    Bucket(u64, &'a [u8]),
    Child(u64),
}

type Visit<'a> = dyn FnMut(Element<'_>) -> Result<(), BoltError> + 'a;

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset.checked_add(N)?)?.try_into().ok()
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes_at(bytes, offset).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes_at(bytes, offset).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    bytes_at(bytes, offset).map(u64::from_le_bytes)
}

impl Bolt {
    /// Opens a bbolt database file by reading the meta page of its latest transaction.
    pub(in crate::engine::backup) fn open(file: Arc<dyn DiskFile>) -> Result<Self, BoltError> {
        let newest_meta = [0]
            .into_iter()
            .chain(PAGE_SIZES)
            .filter_map(|offset| Meta::read(&*file, offset))
            .max_by_key(|meta| meta.transaction)
            .ok_or(BoltError::NoDatabase)?;
        Ok(Self {
            file,
            page_size: newest_meta.page_size,
            root: newest_meta.root,
            pages: newest_meta.pages,
        })
    }

    /// Calls `visit` with each key and value of a bbolt bucket, in key order. A missing bucket is
    /// treated as empty.
    pub(in crate::engine::backup) fn for_each(
        &self,
        bucket: &str,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), BoltError> {
        let mut bucket_root = None;
        self.walk(&self.page(self.root)?, 0, &mut 0, &mut |element| {
            if element.key == bucket.as_bytes()
                && let Content::Bucket(root, inline) = element.content
            {
                bucket_root = Some(if root == 0 {
                    Page::parse(0, inline.to_vec())?
                } else {
                    self.page(root)?
                });
            }
            Ok(())
        })?;

        let Some(root) = bucket_root else {
            return Ok(());
        };
        self.walk(&root, 0, &mut 0, &mut |element| {
            if let Content::Value(value) = element.content {
                visit(element.key, value);
            }
            Ok(())
        })
    }

    /// Calls `visit` with the elements of all leaves below a page. Counts the pages in `visited`.
    fn walk(
        &self,
        page: &Page,
        level: usize,
        visited: &mut u64,
        visit: &mut Visit<'_>,
    ) -> Result<(), BoltError> {
        let damaged = || BoltError::Damaged { page: page.id };
        *visited += 1;
        // Each page has a single parent, so more visits than pages reveal a cycle in a damaged file.
        if *visited > self.pages || level > MAX_LEVELS {
            return Err(damaged());
        }

        for index in 0..page.count {
            let element = page.element(index).ok_or_else(damaged)?;
            match element.content {
                Content::Child(child) => {
                    self.walk(&self.page(child)?, level + 1, visited, visit)?;
                }
                Content::Value(_) | Content::Bucket(..) => visit(element)?,
            }
        }
        Ok(())
    }

    fn page(&self, id: u64) -> Result<Page, BoltError> {
        let damaged = || BoltError::Damaged { page: id };
        if id >= self.pages {
            return Err(damaged());
        }

        let mut header = [0; HEADER];
        let offset = id.checked_mul(self.page_size).ok_or_else(damaged)?;
        read_exact_at(&*self.file, &mut header, offset)?;
        let overflow = u64::from(u32_at(&header, 12).ok_or_else(damaged)?);
        if u64_at(&header, 0) != Some(id) || overflow >= self.pages - id {
            return Err(damaged());
        }

        let len = (1 + overflow) * self.page_size;
        // Check that the page fits in the file, so that a corrupt length causes no huge allocation.
        if offset
            .checked_add(len)
            .is_none_or(|end| self.file.len().is_ok_and(|file| end > file))
        {
            return Err(damaged());
        }

        let mut bytes = vec![0; usize::try_from(len).map_err(|_| damaged())?];
        read_exact_at(&*self.file, &mut bytes, offset)?;
        Page::parse(id, bytes)
    }
}

impl Page {
    fn parse(id: u64, bytes: Vec<u8>) -> Result<Self, BoltError> {
        let damaged = || BoltError::Damaged { page: id };
        let kind = u16_at(&bytes, 8).ok_or_else(damaged)?;
        let count = u16_at(&bytes, 10).ok_or_else(damaged)?;
        Ok(Self {
            id,
            kind,
            count: count.into(),
            bytes,
        })
    }

    fn element(&self, index: usize) -> Option<Element<'_>> {
        let element = self.bytes.get(HEADER * (1 + index)..)?;
        let size = |offset| usize::try_from(u32_at(element, offset)?).ok();
        match self.kind {
            LEAF_PAGE => {
                let (key, rest) = element.get(size(4)?..)?.split_at_checked(size(8)?)?;
                let value = rest.get(..size(12)?)?;
                let content = if u32_at(element, 0)? & IS_BUCKET == 0 {
                    Content::Value(value)
                } else {
                    Content::Bucket(u64_at(value, 0)?, value.get(16..)?)
                };
                Some(Element { key, content })
            }
            BRANCH_PAGE => {
                let key = element.get(size(0)?..)?.get(..size(4)?)?;
                Some(Element {
                    key,
                    content: Content::Child(u64_at(element, 8)?),
                })
            }
            _ => None,
        }
    }
}
