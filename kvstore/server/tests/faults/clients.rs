//! Clients that send the planned requests, and record the responses.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::response_op::Response as OpResponse;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::history::{Answer, Op, Record, Recorder, Response, StoredValue};
use crate::leases::CurrentLease;
use crate::plan::{Call, MEMBERS, steps};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1200);

/// Interval and timeout of HTTP/2 keep-alive pings.
///
/// A watcher needs them if its member ended and the network lost the end of the connection. Together, they
/// are longer than any fault.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The current addresses of the members. `None` for a member that does not run.
pub(crate) type Addresses = Arc<Vec<Mutex<Option<SocketAddr>>>>;

/// Connections to the members.
#[derive(Debug)]
pub(crate) struct Channels {
    addresses: Addresses,
    open: [Option<(SocketAddr, Channel)>; MEMBERS],
}

impl Channels {
    pub(crate) fn new(addresses: &Addresses) -> Self {
        Self {
            addresses: Arc::clone(addresses),
            open: [const { None }; MEMBERS],
        }
    }

    /// The connection to a member, if it runs.
    pub(crate) fn to(&mut self, member: usize) -> Option<Channel> {
        let address = (*self.addresses[member].lock().unwrap())?;
        if let Some((_, channel)) = self.open[member]
            .as_ref()
            .filter(|(known, _)| *known == address)
        {
            return Some(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let endpoint = endpoint
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let channel = endpoint.connect_timeout(REQUEST_TIMEOUT).connect_lazy();
        self.open[member] = Some((address, channel.clone()));
        Some(channel)
    }
}

pub(crate) struct Client {
    pub(crate) seed: u64,
    pub(crate) number: usize,
    pub(crate) channels: Channels,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) lease: CurrentLease,
}

impl Client {
    /// Sends requests until `stop`.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        // The last key that the client used, and its value.
        let mut known: (String, Option<String>) = Default::default();
        for step in steps(self.seed, self.number) {
            if stop
                .run_until_cancelled(tokio::time::sleep(step.after))
                .await
                .is_none()
            {
                return;
            }
            let lease = self.lease.id();
            let (op, lease) = match step.call {
                Call::Get { key } => (Op::Get { key }, 0),
                Call::Put {
                    key,
                    value,
                    is_leased,
                } => (
                    Op::Put {
                        keys: vec![key],
                        value,
                    },
                    if is_leased { lease } else { 0 },
                ),
                Call::PutTwo { keys, value } => (
                    Op::Put {
                        keys: keys.to_vec(),
                        value,
                    },
                    0,
                ),
                Call::Swap { key, value } => {
                    let expected = if known.0 == key {
                        known.1.clone()
                    } else {
                        None
                    };
                    (
                        Op::Swap {
                            key,
                            expected,
                            value,
                        },
                        0,
                    )
                }
                Call::Delete { key } => (Op::Delete { key }, 0),
            };
            let Ok(answer) = self.ask(step.member, &op, lease).await else {
                continue;
            };
            known = match (answer, op) {
                (Answer::Holds(held), Op::Get { key } | Op::Swap { key, .. }) => {
                    (key, held.map(|held| held.value))
                }
                (_, Op::Put { mut keys, value }) => (keys.swap_remove(0), Some(value)),
                (_, Op::Swap { key, value, .. }) => (key, Some(value)),
                (_, Op::Get { key } | Op::Delete { key }) => (key, None),
            };
        }
    }

    /// Sends a request to a member, and records the response.
    pub(crate) async fn ask(
        &mut self,
        member: usize,
        op: &Op,
        lease: i64,
    ) -> Result<Answer, Status> {
        let channel = self
            .channels
            .to(member)
            .ok_or_else(|| Status::unavailable("the member does not run"))?;
        let sent_at = self.recorder.now();
        let answered = timeout(REQUEST_TIMEOUT, send(KvClient::new(channel), op, lease)).await;
        let at = self.recorder.now();
        let answered =
            answered.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        let response = answered
            .as_ref()
            .ok()
            .cloned()
            .map(|(revision, answer)| Response {
                at,
                revision,
                answer,
            });
        // Reads without a response are irrelevant. A write without a response may have been applied.
        if response.is_some() || !matches!(op, Op::Get { .. }) {
            self.recorder.push(Record {
                client: self.number,
                member,
                op: op.clone(),
                sent_at,
                response,
            });
        }
        answered.map(|(_, answer)| answer)
    }
}

/// Sends a request. Returns the revision in the response's header, and the answer.
pub(crate) async fn send(
    mut kv: KvClient<Channel>,
    op: &Op,
    lease: i64,
) -> Result<(i64, Answer), Status> {
    let put = |key: &str, value: &str| pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease,
        ..Default::default()
    };
    let get = |key: &str| pb::RangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..Default::default()
    };
    let (header, answer) = match op {
        Op::Get { key } => {
            let response = kv.range(get(key)).await?.into_inner();
            (response.header, Answer::Holds(held(&response)))
        }
        Op::Put { keys, value } => match keys.as_slice() {
            [key] => (
                kv.put(put(key, value)).await?.into_inner().header,
                Answer::Done,
            ),
            keys => {
                let puts = keys
                    .iter()
                    .map(|key| request(Request::RequestPut(put(key, value))))
                    .collect();
                let request = pb::TxnRequest {
                    success: puts,
                    ..Default::default()
                };
                (kv.txn(request).await?.into_inner().header, Answer::Done)
            }
        },
        Op::Swap {
            key,
            expected,
            value,
        } => {
            let (target, union) = match expected {
                Some(expected) => (
                    CompareTarget::Value,
                    TargetUnion::Value(expected.clone().into()),
                ),
                None => (CompareTarget::Version, TargetUnion::Version(0)),
            };
            let compare = pb::Compare {
                result: CompareResult::Equal.into(),
                target: target.into(),
                key: Bytes::copy_from_slice(key.as_bytes()),
                target_union: Some(union),
                ..Default::default()
            };
            let response = kv
                .txn(pb::TxnRequest {
                    compare: vec![compare],
                    success: vec![request(Request::RequestPut(put(key, value)))],
                    failure: vec![request(Request::RequestRange(get(key)))],
                })
                .await?
                .into_inner();
            let answer = match response
                .responses
                .first()
                .and_then(|response| response.response.as_ref())
            {
                Some(OpResponse::ResponseRange(range)) => Answer::Holds(held(range)),
                _ => Answer::Done,
            };
            (response.header, answer)
        }
        Op::Delete { key } => {
            let request = pb::DeleteRangeRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                ..Default::default()
            };
            let response = kv.delete_range(request).await?.into_inner();
            (
                response.header,
                if response.deleted == 0 {
                    Answer::Nothing
                } else {
                    Answer::Done
                },
            )
        }
    };
    Ok((header.unwrap_or_default().revision, answer))
}

fn request(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

fn held(response: &pb::RangeResponse) -> Option<StoredValue> {
    let kv = response.kvs.first()?;
    Some(StoredValue {
        value: String::from_utf8_lossy(kv.value()).into_owned(),
        revision: kv.mod_revision(),
    })
}
