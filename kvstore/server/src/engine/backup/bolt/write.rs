//! Writes a complete bbolt database file. The layout of all pages is computed first, and then the
//! pages are written in order.

use std::borrow::Cow;
use std::io::{self, Write};

use super::{
    BRANCH_PAGE, FREE_PAGES, HEADER, IS_BUCKET, LEAF_PAGE, MAGIC, META, META_PAGE, VERSION, fnv1a,
};

/// The page size of most machines. bbolt can read files with any page size.
const PAGE_SIZE: usize = 4096;
/// The ID of the first data page, which comes after the meta pages and the freelist page.
const FIRST_PAGE: u64 = 3;

/// A key-value pair in a bbolt bucket.
pub(in crate::engine::backup) type Entry<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);
/// The name of a bbolt bucket, and the bucket's key-value pairs sorted by key.
pub(in crate::engine::backup) type Bucket<'a> = (&'static str, Vec<Entry<'a>>);

/// The page layout of a bbolt database file.
pub(in crate::engine::backup) struct Layout<'a> {
    trees: Vec<Tree<'a>>,
    /// The entries of the file's root page, which map each bucket name to the root of that bucket.
    buckets: Vec<Entry<'static>>,
    root: u64,
}

/// The B+ tree of pages that stores one bbolt bucket.
struct Tree<'a> {
    entries: &'a [Entry<'a>],
    /// The pages of the B+ tree, grouped by level from the leaves up to the root. Empty if the
    /// bbolt bucket has no entries.
    levels: Vec<Vec<Page>>,
}

/// A page of a B+ tree. The index range `first..end` selects the key-value pairs of a leaf page, or
/// the child pages of a branch page.
struct Page {
    id: u64,
    first: usize,
    end: usize,
    overflow: u32,
}

impl<'a> Layout<'a> {
    /// Computes the page layout for `buckets`. Bucket names and keys must be sorted and unique.
    pub(in crate::engine::backup) fn new(buckets: &'a [Bucket<'a>]) -> Self {
        let mut next_page_id = FIRST_PAGE;
        let mut trees = Vec::new();
        let mut names = Vec::new();
        for (name, entries) in buckets {
            let tree = Tree::new(entries, &mut next_page_id);
            let root = tree
                .levels
                .last()
                .and_then(|level| level.first())
                .map_or(0, |page| page.id);

            // A bucket's value consists of the ID of its root page and a sequence number, which
            // etcd does not use.
            let mut value = [root.to_le_bytes(), [0; 8]].concat();
            if root == 0 {
                // An empty bucket has no page of its own, so its leaf page is stored inline in the
                // bucket's value.
                value.extend(page_header(0, LEAF_PAGE, 0, 0));
            }
            names.push((Cow::Borrowed(name.as_bytes()), Cow::Owned(value)));
            trees.push(tree);
        }

        Self {
            trees,
            buckets: names,
            root: next_page_id,
        }
    }

    /// Returns the size of the bbolt database file in bytes.
    pub(in crate::engine::backup) fn len(&self) -> u64 {
        (self.root + 1) * PAGE_SIZE as u64
    }

    /// Writes the complete bbolt database file to `out`.
    ///
    /// # Errors
    /// Fails if writing fails, or if a key or value is too large for the file format.
    pub(in crate::engine::backup) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        for number in 0..2 {
            write_page(
                out,
                &[&page_header(number, META_PAGE, 0, 0), &self.meta(number)],
            )?;
        }
        write_page(out, &[&page_header(2, FREE_PAGES, 0, 0)])?;
        for tree in &self.trees {
            tree.write(out)?;
        }
        write_leaf(out, self.root, 0, IS_BUCKET, &self.buckets)
    }

    fn meta(&self, transaction: u64) -> Vec<u8> {
        let page_size = u32::try_from(PAGE_SIZE).unwrap_or_default();
        let mut bytes = Vec::with_capacity(META + 8);
        for number in [MAGIC, VERSION, page_size, 0] {
            bytes.extend(number.to_le_bytes());
        }
        // Write the root page ID, the root's sequence number, the freelist page ID, the number of
        // pages and the transaction ID.
        for number in [self.root, 0, 2, self.root + 1, transaction] {
            bytes.extend(number.to_le_bytes());
        }
        let checksum = fnv1a(&bytes);
        bytes.extend(checksum.to_le_bytes());
        bytes
    }
}

impl<'a> Tree<'a> {
    fn new(entries: &'a [Entry<'a>], next_page_id: &mut u64) -> Self {
        let mut tree = Self {
            entries,
            levels: Vec::new(),
        };
        if entries.is_empty() {
            return tree;
        }

        tree.levels.push(arrange(
            entries.iter().map(|(key, value)| key.len() + value.len()),
            1,
            next_page_id,
        ));
        while let Some(child_level) = tree
            .levels
            .last()
            .filter(|child_level| child_level.len() > 1)
        {
            let keys = (0..child_level.len())
                .map(|page| tree.first_key(tree.levels.len() - 1, page).len());
            // Put at least two children on each branch page, so that the tree narrows to a single
            // root even if the keys are very long.
            let level = arrange(keys, 2, next_page_id);
            tree.levels.push(level);
        }
        tree
    }

    /// Returns the smallest key in the subtree of a page.
    fn first_key(&self, level: usize, mut page: usize) -> &[u8] {
        for level in self.levels[..=level].iter().rev() {
            page = level[page].first;
        }
        &self.entries[page].0
    }

    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        for (number, level) in self.levels.iter().enumerate() {
            for Page {
                id,
                first,
                end,
                overflow,
            } in level
            {
                let Some(child_level) = number.checked_sub(1) else {
                    write_leaf(out, *id, *overflow, 0, &self.entries[*first..*end])?;
                    continue;
                };
                let child = |index| {
                    (
                        self.first_key(child_level, index),
                        self.levels[child_level][index].id,
                    )
                };
                let children: Vec<_> = (*first..*end).map(child).collect();
                write_branch(out, *id, *overflow, &children)?;
            }
        }
        Ok(())
    }
}

/// Packs items with the given byte lengths into consecutive bbolt pages. Every page gets at
/// least `min_items` items, and continues in overflow pages if they do not fit.
fn arrange(
    lengths: impl ExactSizeIterator<Item = usize>,
    min_items: usize,
    next_page_id: &mut u64,
) -> Vec<Page> {
    let item_count = lengths.len();
    let mut pages: Vec<Page> = Vec::new();
    let mut used_bytes = PAGE_SIZE;
    for (index, length) in lengths.enumerate() {
        let may_start_page = pages.last().is_none_or(|page| {
            page.end - page.first >= min_items && item_count - index >= min_items
        });
        if may_start_page && used_bytes + HEADER + length > PAGE_SIZE {
            pages.push(Page {
                id: *next_page_id,
                first: index,
                end: index,
                overflow: 0,
            });
            used_bytes = HEADER;
        }

        used_bytes += HEADER + length;
        if let Some(page) = pages.last_mut() {
            page.end = index + 1;
            page.overflow = u32::try_from(used_bytes.div_ceil(PAGE_SIZE) - 1).unwrap_or(u32::MAX);
            *next_page_id = page.id + 1 + u64::from(page.overflow);
        }
    }
    pages
}

fn page_header(id: u64, kind: u16, count: u16, overflow: u32) -> [u8; HEADER] {
    let mut bytes = [0; HEADER];
    bytes[..8].copy_from_slice(&id.to_le_bytes());
    bytes[8..10].copy_from_slice(&kind.to_le_bytes());
    bytes[10..12].copy_from_slice(&count.to_le_bytes());
    bytes[12..].copy_from_slice(&overflow.to_le_bytes());
    bytes
}

/// Writes a bbolt leaf page: the page header, a fixed-size element header for each key-value pair,
/// and then the keys and values.
fn write_leaf(
    out: &mut dyn Write,
    id: u64,
    overflow: u32,
    flags: u32,
    entries: &[Entry<'_>],
) -> io::Result<()> {
    let mut elements = Vec::new();
    let mut data = Vec::new();
    for (index, (key, value)) in entries.iter().enumerate() {
        // bbolt stores the byte offset of each key relative to the key's element header.
        let position = (entries.len() - index) * HEADER + data.len();
        elements.extend(flags.to_le_bytes());
        for number in [position, key.len(), value.len()] {
            elements.extend(to_u32(number)?.to_le_bytes());
        }
        data.extend_from_slice(key);
        data.extend_from_slice(value);
    }

    let count = u16::try_from(entries.len()).map_err(io::Error::other)?;
    write_page(
        out,
        &[
            &page_header(id, LEAF_PAGE, count, overflow),
            &elements,
            &data,
        ],
    )
}

fn write_branch(
    out: &mut dyn Write,
    id: u64,
    overflow: u32,
    children: &[(&[u8], u64)],
) -> io::Result<()> {
    let mut elements = Vec::new();
    let mut data = Vec::new();
    for (index, (key, child)) in children.iter().enumerate() {
        let position = (children.len() - index) * HEADER + data.len();
        for number in [position, key.len()] {
            elements.extend(to_u32(number)?.to_le_bytes());
        }
        elements.extend(child.to_le_bytes());
        data.extend_from_slice(key);
    }

    let count = u16::try_from(children.len()).map_err(io::Error::other)?;
    write_page(
        out,
        &[
            &page_header(id, BRANCH_PAGE, count, overflow),
            &elements,
            &data,
        ],
    )
}

fn to_u32(number: usize) -> io::Result<u32> {
    u32::try_from(number).map_err(io::Error::other)
}

/// Writes the parts of a page, and pads them with zeros up to the next page boundary.
fn write_page(out: &mut dyn Write, parts: &[&[u8]]) -> io::Result<()> {
    let mut written = 0;
    for part in parts {
        out.write_all(part)?;
        written += part.len();
    }
    out.write_all(&[0; PAGE_SIZE][..written.next_multiple_of(PAGE_SIZE) - written])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_branch_page_has_two_children() {
        for key_len in [17, 2_100] {
            for child_count in 2..300 {
                let pages = arrange(std::iter::repeat_n(key_len, child_count), 2, &mut 0);

                assert!(
                    pages.iter().all(|page| page.end - page.first >= 2),
                    "{child_count} keys of {key_len} bytes"
                );
                assert_eq!(pages.last().unwrap().end, child_count);
            }
        }
    }
}
