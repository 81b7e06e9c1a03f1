//! Pages of a key listing. They are validated, because stores of other clusters are not trusted.

use etcd_client::proto::{PbKeyValue, PbRangeResponse};
use landbridge_kvstore_schema::RecordSelection;

use crate::extended_api::RangeRequest;
use crate::key_range::KeyRange;
use crate::key_value::{Header, KeyValue};

/// Maximum number of keys per page. Small pages are costly for the store, which counts all
/// remaining keys for each page. Large pages are costly for the client, which buffers the values.
const PAGE_KEYS: i64 = 500;
/// A page below this size needs about one round trip, because it fits into TCP's initial window.
const SMALL_PAGE_BYTES: usize = 14_000;

/// The number of keys to request in the next page. The limit adapts to the size of the values and
/// to the bandwidth, much like a TCP congestion window.
#[derive(Debug)]
pub(crate) struct PageLimit(i64);

impl Default for PageLimit {
    fn default() -> Self {
        Self(PAGE_KEYS)
    }
}

impl PageLimit {
    pub(crate) const fn keys(&self) -> i64 {
        self.0
    }

    /// Lowers the number of keys per page after a page has exceeded the maximum response size or
    /// the request timeout.
    pub(crate) fn decrease(&mut self) {
        self.0 = (self.0 / 4).max(1);
    }

    /// Raises the number of keys per page after a page was received successfully.
    pub(crate) fn increase(&mut self) {
        self.0 = (self.0 + self.0 / 4 + 1).min(PAGE_KEYS);
    }
}

/// Where a paginated key listing continues: the start key of the next page, and the store revision
/// at which all pages are read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) start: Vec<u8>,
    pub(crate) revision: i64,
}

impl Position {
    /// Moves a position that is before `range` to its start.
    pub(crate) fn within(self, range: &KeyRange) -> Self {
        Self {
            start: self.start.max(range.start.clone()),
            ..self
        }
    }
}

/// Which records of a range a listing asks for. A store that is not
/// [selective](Page::is_selective) returns all of them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Listed<'a> {
    Everything,
    /// The selected records, and all records that are not optional.
    WithSelected(&'a RecordSelection),
    OnlySelected(&'a RecordSelection),
}

impl Listed<'_> {
    /// Returns the request for the page at `position`, or for the first page. It has no limit yet.
    pub(crate) fn request(self, range: &KeyRange, position: Option<Position>) -> RangeRequest {
        let (key, revision) = match position {
            Some(Position { start, revision }) => (start, revision),
            None => (range.start.clone(), 0),
        };
        let record_selection = match self {
            Self::Everything => Vec::new(),
            Self::WithSelected(selection) | Self::OnlySelected(selection) => selection.encode(),
        };

        RangeRequest {
            key,
            range_end: range.end.clone(),
            limit: 0,
            revision,
            record_selection,
            only_selected_records: matches!(self, Self::OnlySelected(_)),
        }
    }
}

/// One page of a paginated listing of store keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Page {
    /// The response header. Its revision is the store's current revision, not the list revision.
    pub(crate) header: Header,
    pub(crate) key_values: Vec<KeyValue>,
    /// The keys that were left out of this page because they are not UTF-8.
    pub(crate) skipped: Vec<Vec<u8>>,
    /// The start key of the next page, or `None` if this is the last page of the listing.
    pub(crate) next: Option<Vec<u8>>,
    /// Whether the store has applied a record selection. Even then, the last key may be unselected.
    pub(crate) is_selective: bool,
}

impl Page {
    /// Whether the page is too small for the bandwidth to determine how long it takes.
    pub(crate) fn is_small(&self) -> bool {
        let sizes = self
            .key_values
            .iter()
            .map(|record| record.key.len() + record.value.len());
        sizes.sum::<usize>() < SMALL_PAGE_BYTES
    }

    /// Decodes the page of `range` that starts at `start`.
    pub(crate) fn from_wire(
        range: &KeyRange,
        start: &[u8],
        wire: PbRangeResponse,
    ) -> Result<Self, &'static str> {
        let header = Header::from_wire(wire.header.as_ref()).ok_or("it has no cluster ID")?;
        let keys = || wire.kvs.iter().map(|kv| kv.key.as_slice());
        if !keys().all(|key| range.contains(key) && key >= start) {
            return Err("it contains a key outside of the requested range");
        }
        if !keys().is_sorted_by(|a, b| a < b) {
            return Err("its keys are not in order");
        }

        let next = match wire.kvs.last() {
            Some(last) if wire.more => Some([last.key.as_slice(), &[0]].concat()),
            None if wire.more => return Err("it is empty, but more pages follow"),
            _ => None,
        };
        let (key_values, skipped) = split(wire.kvs);
        Ok(Self {
            header,
            key_values,
            skipped,
            next,
            is_selective: false,
        })
    }
}

/// Splits a page into the decoded key-value pairs and the raw keys that are not UTF-8.
fn split(wire: Vec<PbKeyValue>) -> (Vec<KeyValue>, Vec<Vec<u8>>) {
    let mut skipped = Vec::new();
    let key_values = wire.into_iter().filter_map(|kv| {
        KeyValue::from_wire(kv)
            .map_err(|key| skipped.push(key))
            .ok()
    });
    (key_values.collect(), skipped)
}

#[cfg(test)]
mod tests {
    use etcd_client::proto::PbResponseHeader;

    use super::*;

    fn page(keys: &[&[u8]], more: bool) -> Result<Page, &'static str> {
        let header = PbResponseHeader {
            cluster_id: 1,
            revision: 7,
            ..PbResponseHeader::default()
        };
        let kvs = keys
            .iter()
            .map(|key| PbKeyValue {
                key: key.to_vec(),
                ..PbKeyValue::default()
            })
            .collect();
        let wire = PbRangeResponse {
            header: Some(header),
            kvs,
            more,
            count: 9,
        };
        Page::from_wire(&KeyRange::of_prefix("k/"), b"k/b", wire)
    }

    #[test]
    fn next_page_starts_after_the_last_key_even_if_skipped() {
        let page = page(&[b"k/b", b"k/c\xff"], true).unwrap();
        assert_eq!(page.key_values.len(), 1);
        assert_eq!(page.skipped, [b"k/c\xff"]);
        assert_eq!(page.next.as_deref(), Some(&b"k/c\xff\0"[..]));
    }

    #[test]
    fn endless_and_unrequested_pages_are_refused() {
        page(&[], true).unwrap_err();
        page(&[b"k/c", b"k/c"], true).unwrap_err();
        page(&[b"k/a"], false).unwrap_err();
        page(&[b"l"], false).unwrap_err();
        Page::from_wire(
            &KeyRange::of_prefix("k/"),
            b"k/",
            PbRangeResponse::default(),
        )
        .unwrap_err();
        page(&[], false).unwrap();
    }
}
