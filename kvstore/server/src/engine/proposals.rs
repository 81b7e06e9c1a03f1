//! Batches concurrent write requests into one Raft log entry, and answers the requests when this
//! member has applied the entry.
//!
//! ```text
//! propose ─► queue ─► a batch of waiting requests ─► Submit ─► the leader's log ─► committed
//!    ▲                    └─► Waiters                                                  │
//!    └───────────────────────── answers ◄───────── applied on this member ◄────────────┘
//! ```
//!
//! Invariants:
//! - At most [`MAX_IN_FLIGHT`] batches are submitted at a time. Other requests wait, so that batches grow
//!   with the load, and the disk is busy while the next batch is assembled. Batches from before a change of
//!   the leader do not count: the former leader may never answer.
//! - Each waiter gets exactly one answer: from the state machine, or an error if the batch may never be
//!   applied here.
//! - The answer comes from this member's state machine, even if another member leads. So the client can read
//!   its write here.

mod in_flight;
mod linger;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::batch::{Batch, Origin, Request, weight};
use super::{Applied, ProposeError};
use in_flight::InFlight;
use linger::{ExpectedRequests, Linger};

/// The maximum number of queued requests. When the queue is full, callers of `propose` wait.
const QUEUE_LEN: usize = 4096;
/// The maximum number of requests in a batch.
const BATCH_LEN: usize = 1024;
/// The size in bytes at which no more requests are added to a batch.
const BATCH_BYTES: usize = 1 << 20;
/// The maximum number of request batches that are submitted to Raft at a time. One batch is written
/// to disk while the other is applied or assembled.
const MAX_IN_FLIGHT: usize = 2;

pub(super) type Answer = Result<Applied, ProposeError>;

/// A request that is waiting to be added to a batch and proposed to Raft.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    request: Request,
    answer: oneshot::Sender<Answer>,
}

/// Submits batches of requests to the Raft leader.
pub(super) trait Submit: Send + Sync + 'static {
    /// Sends a batch of requests to the leader, and waits until the leader applies or refuses it.
    ///
    /// Clients receive their results separately, when the local member applies the batch.
    fn submit(&self, batch: Arc<Batch>) -> impl Future<Output = Result<(), ProposeError>> + Send;

    /// Waits until the leader differs from `previous_leader`, and returns the new leader.
    fn other_leader(
        &self,
        previous_leader: Option<u64>,
    ) -> impl Future<Output = Option<u64>> + Send;
}

/// The callers that are waiting for the results of requests that this member has proposed, grouped
/// by batch.
#[derive(Debug)]
pub(super) struct Waiters {
    member: u64,
    session: u64,
    batches: Mutex<BTreeMap<u64, Vec<oneshot::Sender<Answer>>>>,
}

impl Waiters {
    /// Creates an empty set of waiting callers. `session` identifies this run of the member. A
    /// session of 0 is replaced by 1, because 0 marks batches that no caller waits for.
    pub(super) fn new(member: u64, session: u64) -> Self {
        Self {
            member,
            session: session.max(1),
            batches: Mutex::default(),
        }
    }

    fn batches(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<oneshot::Sender<Answer>>>> {
        // Lock poisoning is ignored, because a panic leaves the map of waiting callers consistent.
        self.batches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the response channels of a batch, in the order of its requests. The
    /// caller must send a result on each channel.
    pub(super) fn take(&self, origin: Origin) -> Option<Vec<oneshot::Sender<Answer>>> {
        let is_local_batch = origin.member == self.member && origin.session == self.session;
        if is_local_batch {
            self.batches().remove(&origin.sequence)
        } else {
            None
        }
    }

    /// Tells all waiting callers that the result of their request is unknown.
    ///
    /// This is needed after another member's snapshot was installed, because this member never
    /// applies the individual requests that the snapshot covers.
    pub(super) fn abandon(&self) {
        let batches = std::mem::take(&mut *self.batches());
        for answer in batches.into_values().flatten() {
            // A send error is ignored, because the caller may have stopped waiting for the result.
            drop(answer.send(Err(ProposeError::LeaderChanged)));
        }
    }
}

/// The sending half of the queue of requests that wait to be proposed to Raft.
#[derive(Clone, Debug)]
pub(super) struct Proposals {
    queue: mpsc::Sender<QueuedRequest>,
    linger: Arc<Linger>,
}

/// The receiving half of the queue of requests that wait to be proposed to Raft. [`run`] reads from
/// it.
#[derive(Debug)]
pub(super) struct Queue {
    requests: mpsc::Receiver<QueuedRequest>,
    linger: Arc<Linger>,
}

impl Proposals {
    pub(super) fn new() -> (Self, Queue) {
        let (queue, requests) = mpsc::channel(QUEUE_LEN);
        let linger = Arc::<Linger>::default();
        (
            Self {
                queue,
                linger: Arc::clone(&linger),
            },
            Queue { requests, linger },
        )
    }

    /// Proposes a request and waits for its answer. Returns `None` if the engine has stopped.
    pub(super) async fn propose(&self, request: Request) -> Option<Answer> {
        let (answer, answered) = oneshot::channel();
        self.queue
            .send(QueuedRequest { request, answer })
            .await
            .ok()?;
        self.linger
            .request_queued(QUEUE_LEN - self.queue.capacity());
        answered.await.ok()
    }
}

/// A batch of requests whose submission to the leader has finished.
struct FinishedBatch {
    sequence: u64,
    request_count: usize,
}

/// Submits queued requests to the leader in batches until `stop` is cancelled.
///
/// A batch is submitted when enough requests are queued and fewer than [`MAX_IN_FLIGHT`] batches
/// are outstanding with the current leader.
pub(super) async fn run(
    submit: impl Submit,
    waiters: Arc<Waiters>,
    queue: Queue,
    stop: CancellationToken,
) {
    let Queue {
        requests: mut queue,
        linger,
    } = queue;
    let mut in_flight = InFlight::new();
    let mut requests_in_flight = 0;
    let mut expected_requests = ExpectedRequests::default();
    let mut sequence = 0;
    // The sequence numbers of the batches that are outstanding with the current leader.
    let mut current_leader_batches = Vec::with_capacity(MAX_IN_FLIGHT);
    let mut leader = None;

    loop {
        let has_room = current_leader_batches.len() < MAX_IN_FLIGHT;
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            finished_batch = in_flight.next() => {
                let FinishedBatch { sequence: finished_sequence, request_count } = finished_batch;
                current_leader_batches.retain(|sequence| *sequence != finished_sequence);
                // Estimate how many requests to wait for before the next batch: assume that each
                // client with a request in flight or queued will send another.
                expected_requests.set(requests_in_flight + queue.len());
                requests_in_flight -= request_count;
                continue;
            }
            new_leader = submit.other_leader(leader), if !has_room => {
                // The former Raft leader may never answer, so stop counting the batches sent to it
                // toward the limit on batches in flight.
                leader = new_leader;
                current_leader_batches.clear();
                continue;
            }
            // Wait for requests to accumulate, then submit them as a batch below.
            () = linger.wait(&queue, &expected_requests), if has_room => {}
        }

        sequence += 1;
        let origin = Origin {
            member: waiters.member,
            session: waiters.session,
            sequence,
        };
        let Some(batch) = next_batch(origin, &mut queue, &waiters) else {
            continue;
        };

        requests_in_flight += batch.requests.len();
        current_leader_batches.push(sequence);
        in_flight.push(submit_batch(&submit, &waiters, batch));
    }

    // Shut down. Waiting for the batches in flight cannot hang, because openraft is stopping too.
    // Requests that are still queued fail when the queue is dropped.
    queue.close();
    while !in_flight.is_empty() {
        in_flight.next().await;
    }
    for answer in std::mem::take(&mut *waiters.batches())
        .into_values()
        .flatten()
    {
        drop(answer.send(Err(ProposeError::Stopped)));
    }
}

/// Submits one batch of requests to the leader. If that fails, sends the error to every caller that
/// is waiting for the batch.
async fn submit_batch(submit: &impl Submit, waiters: &Waiters, batch: Arc<Batch>) -> FinishedBatch {
    let origin = batch.origin;
    let request_count = batch.requests.len();

    if let Err(error) = submit.submit(batch).await {
        for answer in waiters.take(origin).into_iter().flatten() {
            drop(answer.send(Err(error.clone())));
        }
    }
    FinishedBatch {
        sequence: origin.sequence,
        request_count,
    }
}

/// Creates a batch from the queued requests and registers their waiters. Returns `None` if no
/// queued request still has a waiting caller.
fn next_batch(
    origin: Origin,
    queue: &mut mpsc::Receiver<QueuedRequest>,
    waiters: &Waiters,
) -> Option<Arc<Batch>> {
    let capacity = queue.len().min(BATCH_LEN);
    let mut requests = Vec::with_capacity(capacity);
    let mut answers = Vec::with_capacity(capacity);
    let mut bytes = 0;
    while requests.len() < BATCH_LEN
        && bytes < BATCH_BYTES
        && let Ok(QueuedRequest { request, answer }) = queue.try_recv()
    {
        // Skip requests whose caller is gone.
        if !answer.is_closed() {
            bytes += weight(&request.command);
            requests.push(request);
            answers.push(answer);
        }
    }
    if requests.is_empty() {
        return None;
    }

    waiters.batches().insert(origin.sequence, answers);
    Some(Arc::new(Batch { origin, requests }))
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::PutRequest;
    use tokio::sync::{Semaphore, watch};

    use super::*;
    use crate::engine::{Command, Outcome};

    /// A leader that applies batches one by one, whenever the test permits it.
    struct Gate {
        waiters: Arc<Waiters>,
        open: Arc<Semaphore>,
        seen: mpsc::UnboundedSender<usize>,
        error: Option<ProposeError>,
        leader: watch::Sender<Option<u64>>,
    }

    impl Submit for Gate {
        async fn submit(&self, batch: Arc<Batch>) -> Result<(), ProposeError> {
            self.seen.send(batch.requests.len()).unwrap();
            self.open.acquire().await.unwrap().forget();
            if let Some(error) = &self.error {
                return Err(error.clone());
            }
            for (revision, answer) in (0..).zip(self.waiters.take(batch.origin).unwrap()) {
                let _ = answer.send(Ok(Applied {
                    outcome: Ok(Outcome::Compacted),
                    revision,
                    term: 1,
                }));
            }
            Ok(())
        }

        async fn other_leader(&self, before: Option<u64>) -> Option<u64> {
            *self
                .leader
                .subscribe()
                .wait_for(|leader| *leader != before)
                .await
                .unwrap()
        }
    }

    struct Bench {
        proposals: Proposals,
        waiters: Arc<Waiters>,
        open: Arc<Semaphore>,
        seen: mpsc::UnboundedReceiver<usize>,
        leader: watch::Sender<Option<u64>>,
        stop: CancellationToken,
        task: tokio::task::JoinHandle<()>,
    }

    fn bench(error: Option<ProposeError>) -> Bench {
        let waiters = Arc::new(Waiters::new(1, 2));
        let (open, stop) = (Arc::new(Semaphore::new(0)), CancellationToken::new());
        let (sender, seen) = mpsc::unbounded_channel();
        let leader = watch::Sender::new(None);
        let gate = Gate {
            waiters: Arc::clone(&waiters),
            open: Arc::clone(&open),
            seen: sender,
            error,
            leader: leader.clone(),
        };
        let (proposals, queue) = Proposals::new();
        let task = tokio::spawn(run(gate, Arc::clone(&waiters), queue, stop.clone()));
        Bench {
            proposals,
            waiters,
            open,
            seen,
            leader,
            stop,
            task,
        }
    }

    fn put(len: usize) -> Request {
        let put = PutRequest {
            key: "k".into(),
            value: vec![1; len].into(),
            ..PutRequest::default()
        };
        Request {
            command: Command::Put(put),
            auth_revision: 0,
        }
    }

    impl Bench {
        fn propose(&self, len: usize) -> tokio::task::JoinHandle<Option<Answer>> {
            let proposals = self.proposals.clone();
            tokio::spawn(async move { proposals.propose(put(len)).await })
        }
    }

    #[tokio::test]
    async fn requests_that_wait_for_two_batches_become_one_batch() {
        let mut bench = bench(None);
        let first = bench.propose(10);
        assert_eq!(bench.seen.recv().await, Some(1));
        let second = bench.propose(10);
        assert_eq!(bench.seen.recv().await, Some(1));
        let waiting: Vec<_> = (0..100).map(|_| bench.propose(10)).collect();
        while bench.proposals.queue.capacity() > QUEUE_LEN - waiting.len() {
            tokio::task::yield_now().await;
        }
        assert!(bench.seen.try_recv().is_err());
        bench.open.add_permits(1);
        assert_eq!(bench.seen.recv().await, Some(100));
        bench.open.add_permits(2);
        for alone in [first, second] {
            assert_eq!(alone.await.unwrap().unwrap().unwrap().revision, 0);
        }
        // Each caller gets the answer of its own request. The gate numbers them.
        for (place, answer) in (0..).zip(waiting) {
            assert_eq!(answer.await.unwrap().unwrap().unwrap().revision, place);
        }
        assert!(bench.waiters.batches().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn batches_for_a_former_leader_do_not_hold_back_others() {
        let mut bench = bench(None);
        let mut is_submitted = async |has_new_leader: bool| {
            drop(bench.propose(1));
            if has_new_leader {
                bench.leader.send_replace(Some(2));
            }
            tokio::time::timeout(std::time::Duration::from_secs(1), bench.seen.recv())
                .await
                .is_ok()
        };
        for (has_new_leader, expected) in [
            (false, true),
            (false, true),
            (false, false),
            (true, true),
            (false, true),
            (false, false),
        ] {
            assert_eq!(is_submitted(has_new_leader).await, expected);
        }
    }

    #[tokio::test]
    async fn a_batch_is_bounded_by_its_bytes() {
        let mut bench = bench(None);
        let mut waiting = vec![bench.propose(1)];
        assert_eq!(bench.seen.recv().await, Some(1));
        waiting.push(bench.propose(1));
        assert_eq!(bench.seen.recv().await, Some(1));
        waiting.extend((0..3).map(|_| bench.propose(BATCH_BYTES)));
        while bench.proposals.queue.capacity() > QUEUE_LEN - 3 {
            tokio::task::yield_now().await;
        }
        bench.open.add_permits(5);
        for answer in waiting {
            answer.await.unwrap().unwrap().unwrap();
        }
        assert_eq!(
            [
                bench.seen.recv().await,
                bench.seen.recv().await,
                bench.seen.recv().await
            ],
            [Some(1); 3]
        );
    }

    #[tokio::test]
    async fn all_waiters_get_the_error_of_their_batch() {
        let bench = bench(Some(ProposeError::NotLeader { leader: 9 }));
        bench.open.add_permits(10);
        let waiting = [bench.propose(1), bench.propose(1)];
        for answer in waiting {
            assert_eq!(
                answer.await.unwrap(),
                Some(Err(ProposeError::NotLeader { leader: 9 }))
            );
        }
        assert!(bench.waiters.batches().is_empty());
    }

    #[tokio::test]
    async fn after_a_snapshot_of_another_member_the_result_is_unknown() {
        let mut bench = bench(None);
        let answer = bench.propose(1);
        bench.seen.recv().await.unwrap();
        bench.waiters.abandon();
        assert_eq!(
            answer.await.unwrap(),
            Some(Err(ProposeError::LeaderChanged))
        );
    }

    #[tokio::test]
    async fn a_proposal_after_the_end_does_not_wait() {
        let bench = bench(Some(ProposeError::Stopped));
        bench.stop.cancel();
        bench.open.add_permits(10);
        bench.task.await.unwrap();
        assert_eq!(bench.proposals.propose(put(1)).await, None);
    }
}
