//! A test cluster whose members can be stopped, restarted and partitioned.

use std::future::Future;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use landbridge_kvstore_server::engine::{
    ClusterOptions, ClusterState, Command, Direction, Engine, EngineOptions, InitialMember,
    MemberError, OpenError, PeerOptions,
};
use landbridge_kvstore_server::wal::{WalError, WalOptions};
use landbridge_kvstore_server::{ListenAddress, ListenUrl, TlsFiles};
use landbridge_kvstore_store::{KeyRange, PutRequest, RangeRequest, Store};
use landbridge_lab::{unused_port, wait_until_async};
use tempfile::TempDir;

/// Limit for everything that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn block_on<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test)
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    Command::Put(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

/// The applied value of a key on a member.
pub(crate) fn value(engine: &Engine, key: &str) -> Option<String> {
    let range = KeyRange::Single(Bytes::copy_from_slice(key.as_bytes()));
    let found = engine.read(|store| {
        store
            .range(&RangeRequest::new(range))
            .unwrap()
            .kvs
            .first()
            .cloned()
    });
    found.map(|kv| String::from_utf8(kv.value().to_vec()).unwrap())
}

/// A member, running or stopped.
pub(crate) struct Node {
    pub(crate) options: EngineOptions,
    pub(crate) engine: Option<Engine>,
}

impl Node {
    pub(crate) async fn start(&mut self) -> Result<(), OpenError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match Engine::open(self.options.clone()).await {
                // An engine that was dropped stops a little later.
                Err(error) if is_in_use(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                outcome => {
                    self.engine = Some(outcome?);
                    return Ok(());
                }
            }
        }
    }
}

/// Whether another engine has the directory or the socket.
fn is_in_use(error: &OpenError) -> bool {
    match error {
        OpenError::Wal(WalError::InUse { .. }) => true,
        OpenError::Listen { source, .. } => source.kind() == ErrorKind::AddrInUse,
        _ => false,
    }
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: TempDir,
    tls: Option<TlsFiles>,
    token: String,
}

impl Cluster {
    /// Creates a cluster of new members. They are not started.
    pub(crate) fn new(size: usize) -> Self {
        Self::with(size, None)
    }

    pub(crate) fn with(size: usize, tls: Option<TlsFiles>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            nodes: Vec::new(),
            dir,
            tls,
            token: "test".to_owned(),
        };
        let initial: Vec<InitialMember> = (0..size).map(|number| cluster.initial(number)).collect();
        for number in 0..size {
            let options = cluster.options(number, initial.clone(), ClusterState::New);
            cluster.nodes.push(Node {
                options,
                engine: None,
            });
        }
        cluster
    }

    fn socket(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("peer-{number}"))
    }

    /// A member with a Unix socket, which no other test uses, or with a port for TLS.
    fn initial(&self, number: usize) -> InitialMember {
        let url = if self.tls.is_some() {
            format!("https://localhost:{}", unused_port())
        } else {
            format!("unix://{}", self.socket(number).display())
        };
        InitialMember {
            name: format!("member-{number}"),
            peer_urls: vec![url],
        }
    }

    fn options(
        &self,
        number: usize,
        initial: Vec<InitialMember>,
        state: ClusterState,
    ) -> EngineOptions {
        let own = initial
            .iter()
            .find(|member| member.name == format!("member-{number}"))
            .unwrap()
            .clone();
        let listen = match own.peer_urls[0].strip_prefix("https://localhost:") {
            Some(port) => ListenUrl::https(([127, 0, 0, 1], port.parse().unwrap()).into()),
            None => ListenUrl {
                tls: false,
                address: ListenAddress::Unix(self.socket(number)),
            },
        };
        EngineOptions {
            name: own.name,
            cluster: ClusterOptions {
                initial,
                state,
                token: self.token.clone(),
                force_new: false,
            },
            peers: PeerOptions {
                listen: vec![listen],
                advertise: own.peer_urls,
                tls: self.tls.clone().map(Into::into),
            },
            client_urls: vec![format!("http://client-{number}:2379")],
            wal: WalOptions {
                segment_bytes: 64 << 10,
                spares: 1,
            },
            snapshot_entries: 50,
            election_timeout: Duration::from_millis(500),
            heartbeat: Duration::from_millis(50),
            strict_reconfig_check: Some(Duration::ZERO),
            ..EngineOptions::new(self.dir.path().join(format!("data-{number}")))
        }
    }

    /// Starts all members, and waits until a leader has reached all of them.
    ///
    /// A new member has no vote before that: it may have lost its disk.
    pub(crate) async fn start(&mut self) {
        self.start_until_leader().await;
        for (number, engine) in self.running() {
            wait_until_async(&format!("member {number} to have a vote"), async || {
                engine.status().applied_index > 0
            })
            .await;
        }
    }

    /// Starts all members, and waits for a leader. Some may not reach it.
    pub(crate) async fn start_until_leader(&mut self) {
        let starts = self.nodes.iter_mut().map(Node::start);
        for outcome in futures_util::future::join_all(starts).await {
            outcome.unwrap();
        }
        self.leader().await;
    }

    pub(crate) fn engine(&self, number: usize) -> &Engine {
        self.nodes[number].engine.as_ref().unwrap()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (usize, &Engine)> {
        let engine = |(number, node): (usize, &'_ Node)| (number, node.engine.is_some());
        let numbers: Vec<usize> = self
            .nodes
            .iter()
            .enumerate()
            .map(engine)
            .filter(|(_, runs)| *runs)
            .map(|(number, _)| number)
            .collect();
        numbers
            .into_iter()
            .map(|number| (number, self.engine(number)))
    }

    /// The member that leads, if a majority of the running members agrees.
    fn current_leader(&self) -> Option<usize> {
        let statuses: Vec<_> = self
            .running()
            .map(|(number, engine)| (number, engine.status()))
            .collect();
        let (number, leader) = statuses.iter().find(|(_, status)| status.is_leader)?;
        let follow = statuses
            .iter()
            .filter(|(_, status)| status.leader == Some(leader.member_id))
            .count();
        (follow * 2 > statuses.len()).then_some(*number)
    }

    /// Waits for a leader.
    pub(crate) async fn leader(&self) -> usize {
        let mut leader = None;
        wait_until_async("a leader", async || {
            leader = self.current_leader();
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// Transfers leadership to a member.
    pub(crate) async fn make_leader(&self, number: usize) {
        let id = self.engine(number).status().member_id;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            if leader == number {
                return;
            }
            let moved = self.engine(leader).move_leader(id).await;
            assert!(Instant::now() < deadline, "{moved:?}");
        }
    }

    /// A member that does not lead.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        self.running()
            .map(|(number, _)| number)
            .find(|number| *number != leader)
            .unwrap()
    }

    pub(crate) async fn stop(&mut self, number: usize) {
        self.nodes[number]
            .engine
            .take()
            .unwrap()
            .shutdown()
            .await
            .unwrap();
    }

    /// Drops a member without a shutdown. The others do not hear from it any more.
    pub(crate) fn kill(&mut self, number: usize) {
        let engine = self.nodes[number].engine.take().unwrap();
        self.disconnect(number, &engine);
        drop(engine);
    }

    /// Empties the data directory of a member that does not run.
    pub(crate) fn wipe(&self, number: usize) {
        let data = &self.nodes[number].options.data_dir;
        let deadline = Instant::now() + TIMEOUT;
        // An engine that was dropped may still write files.
        while let Err(error) = std::fs::remove_dir_all(data) {
            assert!(Instant::now() < deadline, "{error}");
        }
    }

    /// Waits until the member `by` knows of `count` voters, and the change that led there is
    /// complete. Only then does the cluster survive the loss of a minority of them.
    pub(crate) async fn wait_for_voters(&self, by: usize, count: usize) {
        let engine = self.engine(by);
        wait_until_async(&format!("{count} voters at member {by}"), async || {
            engine.voters().len() == count && !engine.is_changing_members()
        })
        .await;
    }

    /// Waits until the cluster knows the client URLs of all members.
    pub(crate) async fn all_published(&self) {
        for (number, engine) in self.running() {
            wait_until_async(
                &format!("the client URLs of all members at member {number}"),
                async || {
                    let members = engine.members();
                    members.len() == self.nodes.len()
                        && members.iter().all(|member| !member.client_urls.is_empty())
                },
            )
            .await;
        }
    }

    pub(crate) async fn restart(&mut self, number: usize) {
        self.nodes[number].start().await.unwrap();
    }

    fn disconnect(&self, number: usize, engine: &Engine) {
        for member in engine.members() {
            engine.partition().cut(member.id, Direction::To);
        }
        for (other, peer) in self.running() {
            if other != number {
                peer.partition()
                    .cut(engine.status().member_id, Direction::To);
                peer.partition().heal();
            }
        }
    }

    /// Blocks all connections between a member and the others.
    pub(crate) fn partition(&self, number: usize) {
        let own = self.engine(number).status().member_id;
        for (other, engine) in self.running() {
            for direction in [Direction::To, Direction::From] {
                if other != number {
                    engine.partition().cut(own, direction);
                    self.engine(number)
                        .partition()
                        .cut(engine.status().member_id, direction);
                }
            }
        }
    }

    pub(crate) fn heal(&self) {
        for (_, engine) in self.running() {
            engine.partition().heal();
        }
    }

    /// Adds a member and starts it. The request goes to the member `by`.
    pub(crate) async fn add(&mut self, by: usize, is_learner: bool) -> usize {
        let number = self.add_stopped(by, is_learner).await;
        self.nodes[number].start().await.unwrap();
        number
    }

    /// Adds a member without starting it.
    pub(crate) async fn add_stopped(&mut self, by: usize, is_learner: bool) -> usize {
        let number = self.nodes.len();
        let own = self.initial(number);
        // Right after an election, the leader has not heard of a quorum yet.
        let added = wait_until_async("a healthy cluster", async || {
            let added = self
                .engine(by)
                .add_member(own.peer_urls.clone(), is_learner)
                .await;
            (!matches!(added, Err(MemberError::Unhealthy))).then_some(added)
        });
        added.await.unwrap();
        self.push(own, ClusterState::Existing);
        number
    }

    /// Starts a member that adds itself.
    pub(crate) async fn join(&mut self) -> usize {
        let number = self.nodes.len();
        self.push(self.initial(number), ClusterState::Joining);
        self.nodes[number].start().await.unwrap();
        number
    }

    /// Adds the options of a new member, which knows those that run.
    fn push(&mut self, own: InitialMember, state: ClusterState) {
        let mut initial: Vec<InitialMember> = self
            .running()
            .map(|(running, engine)| InitialMember {
                name: format!("member-{running}"),
                peer_urls: engine.status().peer_urls,
            })
            .collect();
        initial.push(own);
        let options = self.options(self.nodes.len(), initial, state);
        self.nodes.push(Node {
            options,
            engine: None,
        });
    }

    /// Waits until all running members have applied the same entries, and compares their data.
    pub(crate) async fn assert_converged(&self) {
        let leader = self.leader().await;
        self.engine(leader).read_barrier().await.unwrap();
        let index = self.engine(leader).status().applied_index;
        for (number, engine) in self.running() {
            wait_until_async(&format!("member {number} at {index}"), async || {
                engine.status().applied_index >= index
            })
            .await;
        }
        let parts = |engine: &Engine| {
            engine.read(|store: &Store| (store.revision(), store.range(&everything()).unwrap().kvs))
        };
        let (revision, expected) = parts(self.engine(leader));
        for (number, engine) in self.running() {
            let (found_revision, found) = parts(engine);
            assert_eq!(
                (found_revision, found.len()),
                (revision, expected.len()),
                "member {number}"
            );
            assert!(found == expected, "member {number} has different keys");
        }
    }

    pub(crate) async fn shutdown(mut self) {
        // In reverse order, so that leadership is transferred in some tests.
        for number in (0..self.nodes.len()).rev() {
            if self.nodes[number].engine.is_some() {
                self.stop(number).await;
            }
        }
    }
}

pub(crate) fn everything() -> RangeRequest {
    RangeRequest::new(KeyRange::From(Bytes::from_static(b"\0")))
}

pub(crate) fn snapshots(dir: &Path) -> usize {
    let files = std::fs::read_dir(dir.join("snap")).unwrap();
    files
        .filter(|file| {
            file.as_ref()
                .unwrap()
                .path()
                .extension()
                .is_some_and(|kind| kind == "snap")
        })
        .count()
}
