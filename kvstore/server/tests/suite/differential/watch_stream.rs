//! A stream of watches of one store. Queues the messages of each watch until they are compared.

use std::collections::{BTreeMap, VecDeque};

use landbridge_kvstore_server::grpc::proto::{etcdserverpb as pb, mvccpb};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::differential::stores::TIMEOUT;

/// A message to one watch.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Events {
        revision: i64,
        events: Vec<mvccpb::Event>,
        fragment: bool,
    },
    /// The store says that the watch got all events up to this revision.
    Progress {
        revision: i64,
        requested: bool,
    },
    End(pb::WatchResponse),
}

/// A watch stream.
pub(crate) struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: mpsc::UnboundedReceiver<Result<pb::WatchResponse, tonic::Status>>,
    /// Always reads. Otherwise HTTP/2 flow control would block other responses on the connection.
    _reader: JoinSet<()>,
    queues: BTreeMap<i64, VecDeque<Message>>,
    /// Revisions of the responses to progress requests, which concern all watches of the stream.
    pub progress: Vec<i64>,
}

impl WatchStream {
    pub(crate) fn open(channel: &Channel) -> Self {
        let (requests, receiver) = mpsc::channel(16);
        let (sender, responses) = mpsc::unbounded_channel();
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let mut stream = match client.watch(ReceiverStream::new(receiver)).await {
                Ok(response) => response.into_inner(),
                Err(error) => return drop(sender.send(Err(error))),
            };
            while let Some(response) = stream.message().await.transpose() {
                let ended = response.is_err();
                if sender.send(response).is_err() || ended {
                    return;
                }
            }
        });
        Self {
            requests,
            responses,
            _reader: reader,
            queues: BTreeMap::new(),
            progress: Vec::new(),
        }
    }

    pub(crate) async fn send(&self, request: RequestUnion) {
        // If the stream has ended, the next read returns the error.
        let _ = self
            .requests
            .send(pb::WatchRequest {
                request_union: Some(request),
            })
            .await;
    }

    /// Creates a watch and returns the response.
    pub(crate) async fn create(
        &mut self,
        request: pb::WatchCreateRequest,
    ) -> Result<pb::WatchResponse, String> {
        self.send(RequestUnion::CreateRequest(request)).await;
        loop {
            if let Some(created) = self.read(TIMEOUT).await? {
                if !created.canceled
                    && self
                        .queues
                        .insert(created.watch_id, VecDeque::new())
                        .is_some()
                {
                    return Err(format!("the watch ID is already in use: {created:?}"));
                }
                return Ok(created);
            }
        }
    }

    /// Waits until a watch has this many events, and its end if `end`. Takes all its messages.
    pub(crate) async fn take(
        &mut self,
        id: i64,
        events: usize,
        end: bool,
    ) -> Result<VecDeque<Message>, String> {
        loop {
            let queue = self
                .queues
                .get_mut(&id)
                .ok_or_else(|| format!("there is no watch {id}"))?;
            let count: usize = queue.iter().map(Message::count).sum();
            let ended = queue
                .iter()
                .any(|message| matches!(message, Message::End(_)));
            if (count >= events && ended >= end) || ended {
                let taken = std::mem::take(queue);
                if ended {
                    self.queues.remove(&id);
                }
                return Ok(taken);
            }
            self.expect_none(TIMEOUT).await.map_err(|error| {
                format!("{error}; watch {id} has {count} of {events} events, and has to end: {end}")
            })?;
        }
    }

    /// Waits for the response to a progress request, at most for `limit`.
    pub(crate) async fn wait_for_progress(&mut self, limit: Duration) -> Result<(), String> {
        let before = self.progress.len();
        let deadline = Instant::now() + limit;
        while self.progress.len() == before {
            match timeout_at(deadline, self.expect_none(TIMEOUT)).await {
                Ok(read) => read?,
                Err(_) => return Ok(()),
            }
        }
        Ok(())
    }

    async fn expect_none(&mut self, limit: Duration) -> Result<(), String> {
        match self.read(limit).await? {
            Some(created) => Err(format!("unexpected new watch: {created:?}")),
            None => Ok(()),
        }
    }

    /// Reads one response. Returns it if it is about a new watch, and queues it otherwise.
    async fn read(&mut self, limit: Duration) -> Result<Option<pb::WatchResponse>, String> {
        let response = timeout(limit, self.responses.recv())
            .await
            .map_err(|_| "no response in time".to_owned())?;
        let response = response
            .ok_or("the stream ended")?
            .map_err(|error| format!("the stream ended: {error}"))?;
        if response.created {
            return Ok(Some(response));
        }
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let progress = response.events.is_empty() && !response.canceled;
        if progress && response.watch_id == -1 {
            self.progress.push(revision);
            // Watches that ended are no longer on the stream, even if their messages were not taken yet.
            for queue in self
                .queues
                .values_mut()
                .filter(|queue| !matches!(queue.back(), Some(Message::End(_))))
            {
                queue.push_back(Message::Progress {
                    revision,
                    requested: true,
                });
            }
            return Ok(None);
        }
        let Some(queue) = self.queues.get_mut(&response.watch_id) else {
            return Err(format!("response for an unknown watch: {response:?}"));
        };
        queue.push_back(if response.canceled {
            Message::End(response)
        } else if progress {
            Message::Progress {
                revision,
                requested: false,
            }
        } else {
            Message::Events {
                revision,
                events: response.events,
                fragment: response.fragment,
            }
        });
        Ok(None)
    }
}

impl Message {
    /// Number of events.
    fn count(&self) -> usize {
        if let Self::Events { events, .. } = self {
            events.len()
        } else {
            0
        }
    }
}
