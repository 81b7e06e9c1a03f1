//! Clients and watchers of a cluster, and the checks of their history.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use landbridge_kvstore_server::grpc::proto::etcdserverpb::kv_client::KvClient;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::PATIENCE;
use crate::clients::{Addresses, Channels, Client, REQUEST_TIMEOUT, send};
use crate::history::{Op, Record, Recorder, Response};
use crate::leases::{CurrentLease, Keeper, LeaseHistory};
use crate::order::{Event, Log, check_reads, explain, log_of};
use crate::plan::{CLIENTS, MEMBERS};
use crate::register;
use crate::watchers::{Seen, watch};

/// Statistics of a run.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) operations: usize,
    pub(crate) open: usize,
    pub(crate) keys: usize,
    pub(crate) revisions: usize,
    pub(crate) streams: usize,
    pub(crate) leases: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            operations,
            open,
            keys,
            revisions,
            streams,
            leases,
        } = self;
        write!(
            formatter,
            "{operations} operations ({open} open) on {keys} keys, {revisions} revisions, \
             {streams} watch streams, {leases} leases"
        )
    }
}

/// Everything that clients and watchers recorded.
pub(crate) struct Recording {
    pub(crate) records: Vec<Record>,
    pub(crate) watched: Vec<Seen>,
    pub(crate) leases: Vec<LeaseHistory>,
}

/// The running clients and watchers.
pub(crate) struct Load {
    pub(crate) recorder: Arc<Recorder>,
    watched: Vec<Arc<Mutex<Seen>>>,
    leases: Arc<Mutex<Vec<LeaseHistory>>>,
    clients: JoinSet<()>,
    watchers: JoinSet<()>,
    stop_clients: CancellationToken,
    stop_watchers: CancellationToken,
    channels: Channels,
}

impl Load {
    pub(crate) fn start(seed: u64, addresses: &Addresses) -> Self {
        let (recorder, leases) = (
            Arc::<Recorder>::default(),
            Arc::<Mutex<Vec<LeaseHistory>>>::default(),
        );
        let (stop_clients, stop_watchers) = (CancellationToken::new(), CancellationToken::new());
        let lease = CurrentLease::default();
        let channels = || Channels::new(addresses);
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let (recorder, lease) = (Arc::clone(&recorder), lease.clone());
            let client = Client {
                seed,
                number,
                channels: channels(),
                recorder,
                lease,
            };
            clients.spawn(client.run(stop_clients.clone()));
        }
        let (recording, keeping) = (Arc::clone(&recorder), Arc::clone(&leases));
        let keeper = Keeper {
            channels: channels(),
            recorder: recording,
            current: lease,
            leases: keeping,
        };
        clients.spawn(keeper.run(stop_clients.clone()));
        let mut watchers = JoinSet::new();
        let watched: Vec<Arc<Mutex<Seen>>> = (0..MEMBERS).map(|_| Arc::default()).collect();
        for (member, seen) in watched.iter().enumerate() {
            watchers.spawn(watch(
                member,
                channels(),
                Arc::clone(seen),
                stop_watchers.clone(),
            ));
        }
        let channels = channels();
        Self {
            recorder,
            watched,
            leases,
            clients,
            watchers,
            stop_clients,
            stop_watchers,
            channels,
        }
    }

    /// Waits until clients get this many further answers.
    pub(crate) async fn goes_on(&self, answers: usize) -> Result<(), String> {
        let enough = self.recorder.answers() + answers;
        let deadline = Instant::now() + PATIENCE;
        while self.recorder.answers() < enough {
            if Instant::now() > deadline {
                return Err(format!(
                    "the clients did not get {answers} answers in time, although there was no fault"
                ));
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Stops the clients, and waits until all leases have expired and all watchers have seen that.
    pub(crate) async fn finish(mut self) -> Result<Recording, String> {
        self.stop_clients.cancel();
        while let Some(ended) = self.clients.join_next().await {
            ended.map_err(|error| error.to_string())?;
        }
        let deadline = Instant::now() + PATIENCE;
        // All confirmed writes have earlier revisions.
        let marker = loop {
            if let Some(revision) = self.mark().await {
                break revision;
            }
            if Instant::now() > deadline {
                return Err("writes still fail after the faults".to_owned());
            }
        };
        loop {
            let have_seen = self.watched.iter().all(|seen| {
                let seen = seen.lock().unwrap();
                let end = |event: &Event| event.key.starts_with("lease/") && event.value.is_none();
                let ended = seen
                    .messages
                    .iter()
                    .flatten()
                    .filter(|event| end(event))
                    .count();
                let put = |event: &Event| event.key.starts_with("lease/") && event.value.is_some();
                let granted = seen
                    .messages
                    .iter()
                    .flatten()
                    .filter(|event| put(event))
                    .count();
                seen.newest() >= marker && ended == granted
            });
            if have_seen {
                break;
            }
            if Instant::now() > deadline {
                let newest: Vec<i64> = self
                    .watched
                    .iter()
                    .map(|seen| seen.lock().unwrap().newest())
                    .collect();
                return Err(format!(
                    "watchers are at revisions {newest:?}, expected {marker}, or leases have not expired"
                ));
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.stop_watchers.cancel();
        while self.watchers.join_next().await.is_some() {}
        let watched = self
            .watched
            .into_iter()
            .map(|seen| std::mem::take(&mut *seen.lock().unwrap()));
        let leases = std::mem::take(&mut *self.leases.lock().unwrap());
        Ok(Recording {
            records: self.recorder.records(),
            watched: watched.collect(),
            leases,
        })
    }

    /// Writes a key through any member. Returns the revision.
    async fn mark(&mut self) -> Option<i64> {
        for member in 0..MEMBERS {
            let Some(channel) = self.channels.to(member) else {
                continue;
            };
            let sent_at = self.recorder.now();
            let op = Op::Put {
                keys: vec!["end".to_owned()],
                value: format!("end.{sent_at}"),
            };
            let kv = KvClient::new(channel);
            let answered = timeout(REQUEST_TIMEOUT, send(kv, &op, 0)).await;
            let at = self.recorder.now();
            let response = answered.ok().and_then(Result::ok);
            let response = response.map(|(revision, answer)| Response {
                at,
                revision,
                answer,
            });
            let revision = response.as_ref().map(|response| response.revision);
            self.recorder.push(Record {
                client: CLIENTS,
                member,
                op,
                sent_at,
                response,
            });
            if revision.is_some() {
                return revision;
            }
        }
        sleep(Duration::from_millis(50)).await;
        None
    }
}

impl Recording {
    /// Runs all checks. Returns the events and the statistics.
    pub(crate) fn check(&self) -> Result<(Log, Summary), String> {
        for (number, seen) in self.watched.iter().enumerate() {
            if !seen.refusals.is_empty() {
                return Err(format!(
                    "watcher {number} lost its stream: {:?}",
                    seen.refusals
                ));
            }
        }
        // Later events are from requests whose clients had given up.
        let upto = self.watched.iter().map(Seen::newest).min().unwrap_or(0);
        let mut logs = Vec::new();
        for (number, seen) in self.watched.iter().enumerate() {
            logs.push(
                log_of(&seen.messages, upto)
                    .map_err(|error| format!("watcher {number}: {error}"))?,
            );
        }
        let log = logs.swap_remove(0);
        for (other, number) in logs.iter().zip([MEMBERS - 1, 1]) {
            if let Some(((_, one), (_, other))) =
                log.iter().zip(other).find(|(one, other)| one != other)
            {
                return Err(format!(
                    "watcher 0 got {one:?}, but watcher {number} got {other:?}"
                ));
            }
        }
        check_reads(&self.records, &log)?;
        let histories = explain(&self.records, &log)?;
        let keys = histories.len();
        for (key, history) in histories {
            register::check(history).map_err(|error| format!("{key} is {error}"))?;
        }
        for lease in &self.leases {
            lease.check(self.first_seen_gone(&lease.key))?;
        }
        let summary = Summary {
            operations: self.records.len(),
            open: self
                .records
                .iter()
                .filter(|record| record.response.is_none())
                .count(),
            keys,
            revisions: log.len(),
            streams: self.watched.iter().map(|seen| seen.streams).sum(),
            leases: self.leases.len(),
        };
        Ok((log, summary))
    }

    fn first_seen_gone(&self, key: &str) -> Option<Instant> {
        let gone = |message: &Vec<Event>| {
            message
                .iter()
                .any(|event| event.key == key && event.value.is_none())
        };
        let seen = |seen: &'_ Seen| {
            seen.messages
                .iter()
                .position(gone)
                .map(|place| seen.times[place])
        };
        self.watched.iter().filter_map(seen).min()
    }
}
