//! The history of a run: requests and answers, with logical timestamps.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The value of a key, and the revision that wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredValue {
    pub(crate) value: String,
    pub(crate) revision: i64,
}

/// The request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Get {
        key: String,
    },
    Put {
        keys: Vec<String>,
        value: String,
    },
    Swap {
        key: String,
        expected: Option<String>,
        value: String,
    },
    Delete {
        key: String,
    },
}

impl Op {
    pub(crate) fn keys(&self) -> &[String] {
        match self {
            Self::Put { keys, .. } => keys,
            Self::Get { key } | Self::Swap { key, .. } | Self::Delete { key } => {
                std::slice::from_ref(key)
            }
        }
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The value was written, or the key was deleted.
    Done,
    /// There was nothing to delete.
    Nothing,
    /// The current value: the result of a get, or of a swap with another expected value.
    Holds(Option<StoredValue>),
}

/// An answer with its time and the revision in its header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) at: u64,
    pub(crate) revision: i64,
    pub(crate) answer: Answer,
}

/// A request and its response.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) client: usize,
    pub(crate) member: usize,
    pub(crate) op: Op,
    pub(crate) sent_at: u64,
    /// `None`: the request may have been applied.
    pub(crate) response: Option<Response>,
}

impl fmt::Display for Record {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            client,
            member,
            op,
            sent_at,
            response,
        } = self;
        write!(
            formatter,
            "client {client} sent {op:?} to member {member} at {sent_at}, response: {response:?}"
        )
    }
}

impl Record {
    /// Whether the response confirms a change.
    pub(crate) fn has_written(&self) -> bool {
        !matches!(self.op, Op::Get { .. })
            && matches!(&self.response, Some(response) if response.answer == Answer::Done)
    }
}

/// Records requests and responses.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    moments: AtomicU64,
    records: Mutex<Vec<Record>>,
}

impl Recorder {
    /// The next logical timestamp.
    pub(crate) fn now(&self) -> u64 {
        self.moments.fetch_add(1, Ordering::SeqCst)
    }

    pub(crate) fn push(&self, record: Record) {
        self.records.lock().unwrap().push(record);
    }

    /// Number of requests with a response.
    pub(crate) fn answers(&self) -> usize {
        self.records
            .lock()
            .unwrap()
            .iter()
            .filter(|record| record.response.is_some())
            .count()
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }
}
