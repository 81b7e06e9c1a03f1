//! Requests about watches: a few streams with a few watches each.

use bytes::Bytes;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;

use super::{Generator, LARGE_VALUE};
use crate::differential::operation::{COMPACTED, NOW, Operation};

/// Maximum number of open streams.
const STREAMS: usize = 3;
/// Watch IDs in requests are below this.
const IDS: i64 = 5;
/// Puts that do not fit into one message of a watch with fragments.
///
/// etcd's limit for such a message is the largest request plus 512 KiB.
const LONG: i64 = 90;

impl Generator {
    fn stream(&mut self) -> usize {
        self.rng.usize(..STREAMS)
    }

    pub(super) fn watch(&mut self) -> Operation {
        let (key, range_end) = self.key_range();
        let start_revision = match self.rng.u32(..20) {
            0..8 => 0,
            8 => NOW + 1,
            9 => NOW + self.rng.i64(2..20),
            10 => COMPACTED,
            11 => COMPACTED - 1,
            12 => COMPACTED + 1,
            13 => 1,
            14 => NOW,
            15 if self.chance(300) => self.pick(&[-1, -2, i64::MIN, i64::MAX]),
            15..18 => self.past(30),
            _ => self.past(200),
        };
        let filters = match self.rng.u32(..10) {
            0 => vec![FilterType::Noput.into()],
            1 => vec![FilterType::Nodelete.into()],
            2 => vec![FilterType::Noput.into(), FilterType::Nodelete.into()],
            _ => Vec::new(),
        };
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: self.chance(200),
            filters,
            prev_kv: self.chance(400),
            watch_id: if self.chance(200) {
                self.rng.i64(1..IDS)
            } else {
                0
            },
            fragment: self.chance(200),
            ..pb::WatchCreateRequest::default()
        };
        Operation::Watch {
            stream: self.stream(),
            request,
        }
    }

    pub(super) fn cancel_watch(&mut self) -> Operation {
        Operation::CancelWatch {
            stream: self.stream(),
            watch_id: self.rng.i64(0..2 * IDS),
        }
    }

    pub(super) fn request_progress(&mut self) -> Operation {
        Operation::RequestProgress {
            stream: self.stream(),
        }
    }

    pub(super) fn close_stream(&mut self) -> Operation {
        Operation::CloseStream {
            stream: self.stream(),
        }
    }

    /// Puts many large values and then watches them from the start, with and without fragments.
    pub(super) fn long_catch_up(&mut self) -> Operation {
        let stream = self.stream();
        for number in 0..LONG {
            let key = format!("k/{:02}", number % 10).into();
            let value = vec![b'l'; LARGE_VALUE - 100].into();
            self.planned.push_back(Operation::Put(pb::PutRequest {
                key,
                value,
                ..Default::default()
            }));
        }
        for fragment in [true, false] {
            let request = pb::WatchCreateRequest {
                key: Bytes::from_static(b"k/"),
                range_end: Bytes::from_static(b"k0"),
                start_revision: NOW - LONG + 1,
                fragment,
                ..Default::default()
            };
            self.planned.push_back(Operation::Watch { stream, request });
        }
        self.planned.push_back(Operation::Sync);
        Operation::CloseStream { stream }
    }
}
