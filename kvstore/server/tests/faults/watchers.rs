//! Watchers of all keys. They resume at another member when their stream ends.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::grpc::proto::mvccpb::event::EventType;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::clients::Channels;
use crate::order::Event;
use crate::plan::MEMBERS;

/// The events of one watcher.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) messages: Vec<Vec<Event>>,
    pub(crate) times: Vec<Instant>,
    /// Number of streams so far.
    pub(crate) streams: usize,
    /// Compactions that ended a stream. There must be none.
    pub(crate) refusals: Vec<String>,
}

impl Seen {
    pub(crate) fn newest(&self) -> i64 {
        self.messages
            .last()
            .and_then(|message| message.last())
            .map_or(1, |event| event.revision)
    }
}

/// Watches all keys until `stop`.
pub(crate) async fn watch(
    mut member: usize,
    mut channels: Channels,
    seen: Arc<Mutex<Seen>>,
    stop: CancellationToken,
) {
    let watching = async {
        loop {
            if let Some(channel) = channels.to(member) {
                seen.lock().unwrap().streams += 1;
                // The reason for the end does not matter: the next stream resumes at the same revision.
                let _ = watch_once(channel, &seen).await;
            }
            member = (member + 1) % MEMBERS;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    stop.run_until_cancelled(watching).await;
}

async fn watch_once(channel: Channel, seen: &Mutex<Seen>) -> Result<(), tonic::Status> {
    let create = pb::WatchCreateRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        start_revision: seen.lock().unwrap().newest() + 1,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    while let Some(response) = responses.message().await? {
        let mut seen = seen.lock().unwrap();
        if response.canceled {
            // Members cancel watches when they stop. Compactions are wrong, because the tests never compact.
            if response.compact_revision != 0 {
                seen.refusals
                    .push(format!("compacted at {}", response.compact_revision));
            }
            return Ok(());
        }
        let events: Vec<Event> = response.events.iter().map(event).collect();
        if !events.is_empty() {
            seen.messages.push(events);
            seen.times.push(Instant::now());
        }
    }
    Ok(())
}

fn event(event: &landbridge_kvstore_server::grpc::proto::mvccpb::Event) -> Event {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let kv = event.kv.clone().unwrap_or_default();
    let is_put = event.r#type == i32::from(EventType::Put);
    Event {
        key: text(kv.key()),
        value: is_put.then(|| text(kv.value())),
        revision: kv.mod_revision(),
        created: kv.create_revision(),
        version: kv.version(),
        lease: kv.lease(),
    }
}
