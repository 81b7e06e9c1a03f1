//! Decodes the messages of a watch.

use etcd_client::EventType;
use etcd_client::proto::{PbEvent, PbWatchResponse};
use landbridge_kvstore_schema::ValueDelta;

use super::state::{Change, Input};
use crate::call::Call;
use crate::error::ClientError;
use crate::key_range::KeyRange;
use crate::key_value::{Header, KeyValue};

/// The watch ID of a response that applies to all watches on the stream.
const WHOLE_STREAM: i64 = -1;

/// Decodes a response to a watch on `range`. Also returns the non-UTF-8 keys that were skipped.
pub(crate) fn decode(
    message: PbWatchResponse,
    range: &KeyRange,
    call: &Call,
) -> Result<(Input, Vec<Vec<u8>>), ClientError> {
    let malformed = |reason| ClientError::Malformed {
        call: call.clone(),
        reason,
    };

    if message.canceled && message.compact_revision != 0 {
        return Ok((Input::Compacted, Vec::new()));
    }
    if message.canceled {
        let reason = if message.cancel_reason.is_empty() {
            "no reason given"
        } else {
            &message.cancel_reason
        };
        return Err(ClientError::WatchCanceled {
            call: call.clone(),
            reason: reason.to_owned(),
        });
    }

    let header = Header::from_wire(message.header.as_ref());
    let header = header.ok_or_else(|| malformed("it has no cluster ID"))?;
    if message.created {
        return Ok((Input::Watching(header), Vec::new()));
    }
    if message.events.is_empty() {
        // A response without events is a progress notification. The reply to a progress request is
        // addressed to the whole stream, and a periodic notification to a single watch.
        let requested = message.watch_id == WHOLE_STREAM;
        return Ok((Input::Progress { header, requested }, Vec::new()));
    }

    let mut non_utf8_keys = Vec::new();
    let mut changes = Vec::with_capacity(message.events.len());
    for event in message.events {
        match change(event, range).map_err(malformed)? {
            Ok(change) => changes.push(change),
            Err(key) => non_utf8_keys.push(key),
        }
    }
    Ok((Input::Changes(header, changes), non_utf8_keys))
}

/// Decodes one watch event. The outer error describes a malformed event, and the inner error holds
/// a key that is not UTF-8.
fn change(event: PbEvent, range: &KeyRange) -> Result<Result<Change, Vec<u8>>, &'static str> {
    let to_change: fn(KeyValue) -> Change = match EventType::try_from(event.r#type) {
        Ok(EventType::Put) => Change::Put,
        Ok(EventType::Delete) => |record| Change::Delete {
            key: record.key,
            revision: record.mod_revision,
        },
        Err(_) if event.r#type == ValueDelta::EVENT_TYPE => Change::Delta,
        Err(_) => return Err("an event has an unknown type"),
    };

    let key_value = event.kv.ok_or("an event has no key")?;
    if !range.contains(&key_value.key) {
        return Err("an event has a key outside of the watched range");
    }

    Ok(KeyValue::from_wire(key_value).map(to_change))
}

#[cfg(test)]
mod tests {
    use etcd_client::proto::{PbKeyValue, PbResponseHeader};
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn call() -> Call {
        Call {
            operation: "watch",
            key: "k/".into(),
            endpoint: "http://store".into(),
        }
    }

    fn message() -> PbWatchResponse {
        let header = PbResponseHeader {
            cluster_id: 1,
            revision: 7,
            ..PbResponseHeader::default()
        };
        PbWatchResponse {
            header: Some(header),
            ..PbWatchResponse::default()
        }
    }

    fn event(event_type: i32, key: &[u8]) -> PbEvent {
        let kv = PbKeyValue {
            key: key.to_vec(),
            mod_revision: 7,
            ..PbKeyValue::default()
        };
        PbEvent {
            r#type: event_type,
            kv: Some(kv),
            prev_kv: None,
        }
    }

    fn decoded(message: PbWatchResponse) -> Result<(Input, Vec<Vec<u8>>), ClientError> {
        decode(message, &KeyRange::of_prefix("k/"), &call())
    }

    #[test]
    fn empty_value_is_a_put_and_non_utf8_keys_are_skipped() {
        let events = vec![event(0, b"k/a"), event(1, b"k/\xff"), event(1, b"k/b")];
        let (input, skipped) = decoded(PbWatchResponse {
            events,
            ..message()
        })
        .unwrap();
        let Input::Changes(_, changes) = input else {
            panic!("{input:?}")
        };
        assert!(matches!(&changes[0], Change::Put(kv) if kv.key == "k/a" && kv.value.is_empty()));
        assert_eq!(
            changes[1],
            Change::Delete {
                key: "k/b".into(),
                revision: 7
            }
        );
        assert_eq!(skipped, [b"k/\xff"]);
    }

    #[test]
    fn invalid_messages_are_errors() {
        for events in [
            vec![event(2, b"k/a")],
            vec![event(0, b"l")],
            vec![PbEvent::default()],
        ] {
            decoded(PbWatchResponse {
                events,
                ..message()
            })
            .unwrap_err();
        }
        decoded(PbWatchResponse::default()).unwrap_err();
    }

    proptest! {
        /// Corrupted messages are refused, or decode to changes within the watched range.
        #[test]
        fn corrupted_messages_never_decode_to_other_keys(
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
            cut: prop::sample::Index,
        ) {
            let events = vec![event(0, b"k/a"), event(1, b"k/b")];
            let mut bytes = PbWatchResponse { events, watch_id: 3, ..message() }.encode_to_vec();
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            for bytes in [&bytes[..], &bytes[..cut.index(bytes.len())]] {
                let Ok(message) = PbWatchResponse::decode(bytes) else { continue };
                if let Ok((Input::Changes(_, changes), _)) = decoded(message) {
                    let is_in_range = |change: &Change| match change {
                        Change::Put(kv) | Change::Delta(kv) => kv.key.starts_with("k/"),
                        Change::Delete { key, .. } => key.starts_with("k/"),
                    };
                    prop_assert!(changes.iter().all(is_in_range), "{changes:?}");
                }
            }
        }
    }

    #[test]
    fn cancel_is_a_compaction_or_an_error() {
        let compacted = PbWatchResponse {
            canceled: true,
            compact_revision: 5,
            ..message()
        };
        assert!(matches!(decoded(compacted), Ok((Input::Compacted, _))));
        let denied = PbWatchResponse {
            created: true,
            canceled: true,
            watch_id: -1,
            ..message()
        };
        assert!(matches!(
            decoded(denied),
            Err(ClientError::WatchCanceled { .. })
        ));
    }
}
