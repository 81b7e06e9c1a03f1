//! Three members as processes, and the signals that simulate faults.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};

use crate::PATIENCE;
use crate::clients::{Addresses, Channels, Client};
use crate::history::{Op, Recorder};
use crate::leases::CurrentLease;
use crate::order::Event;
use crate::plan::{CLIENTS, Fault, MEMBERS, Target};

/// Timeout for asking a member whether it is the leader.
const FIND_WITHIN: Duration = Duration::from_millis(300);
/// Name of the disk in a member's directory.
pub(crate) const DISK: &str = "disk";
/// Size of the values that fill the log.
const LARGE_BYTES: usize = 256 << 10;
/// etcd's error for a full store.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// The environment of the members, and the network between them.
pub(crate) trait Environment {
    fn sockets(&self, member: usize) -> Sockets;

    /// Directory for the log file of a member, and for its data in [`DISK`].
    fn folder(&self, member: usize) -> PathBuf;

    /// A command that runs a program where the member runs.
    fn command(&self, member: usize, program: &str) -> Command;

    /// Called with the process ID after a member has started.
    fn has_started(&self, _member: usize, _pid: u32) {}

    /// Simulates a fault that no signal can.
    fn strike(&self, fault: Fault, member: usize);

    /// Ends all faults.
    fn mend(&self);
}

/// Addresses of a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sockets {
    pub(crate) client: SocketAddr,
    /// Where the member listens for others, and the address that others connect to.
    pub(crate) peer: SocketAddr,
    pub(crate) advertised: SocketAddr,
}

pub(crate) struct Processes<S> {
    members: Vec<Member>,
    /// The value of `--initial-cluster`.
    initial: String,
    pub(crate) addresses: Addresses,
    /// Dropped last, because members use it until they end.
    environment: S,
}

#[derive(Default)]
struct Member {
    process: Option<Child>,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Member {
    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            kill_process(Pid::from_child(process), signal).unwrap();
        }
    }
}

impl<S: Environment> Processes<S> {
    pub(crate) fn start(environment: S) -> Self {
        let initial: Vec<String> = (0..MEMBERS)
            .map(|number| {
                format!(
                    "member-{number}=http://{}",
                    environment.sockets(number).advertised
                )
            })
            .collect();
        let addresses = Arc::new((0..MEMBERS).map(|_| Mutex::new(None)).collect());
        let members = (0..MEMBERS).map(|_| Member::default()).collect();
        let mut this = Self {
            members,
            initial: initial.join(","),
            addresses,
            environment,
        };
        this.mend();
        this
    }

    /// Ends all faults, and starts the members that do not run.
    pub(crate) fn mend(&mut self) {
        self.environment.mend();
        for (number, member) in self.members.iter_mut().enumerate() {
            if member.process.is_some() {
                member.signal(Signal::CONT);
                continue;
            }
            let (sockets, folder) = (
                self.environment.sockets(number),
                self.environment.folder(number),
            );
            let (client, peer) = (
                format!("http://{}", sockets.client),
                format!("http://{}", sockets.peer),
            );
            let advertised = format!("http://{}", sockets.advertised);
            fs::create_dir_all(&folder).unwrap();
            let log = File::options()
                .create(true)
                .append(true)
                .open(folder.join("log"))
                .unwrap();
            let mut command = self
                .environment
                .command(number, env!("CARGO_BIN_EXE_landbridge-kvstore"));
            command
                .args(["--name", &format!("member-{number}"), "--data-dir"])
                .arg(folder.join(DISK).join("data"))
                .args([
                    "--listen-client-urls",
                    &client,
                    "--advertise-client-urls",
                    &client,
                ])
                .args([
                    "--listen-peer-urls",
                    &peer,
                    "--initial-advertise-peer-urls",
                    &advertised,
                ])
                .args([
                    "--initial-cluster",
                    &self.initial,
                    "--initial-cluster-state",
                    "new",
                ])
                .args([
                    "--election-timeout",
                    "500",
                    "--heartbeat-interval",
                    "50",
                    "--snapshot-count",
                    "60",
                ])
                .env_clear()
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log);
            let process = command.spawn().unwrap();
            self.environment.has_started(number, process.id());
            member.process = Some(process);
            *self.addresses[number].lock().unwrap() = Some(sockets.client);
        }
    }

    /// Says for each member whether it has ended, and what it has logged last.
    pub(crate) fn describe(&mut self) -> String {
        let mut text = Vec::new();
        for (number, member) in self.members.iter_mut().enumerate() {
            let log =
                fs::read_to_string(self.environment.folder(number).join("log")).unwrap_or_default();
            text.push(format!(
                "\nmember {number}, exit {:?}:",
                member.process.as_mut().map(Child::try_wait)
            ));
            text.extend(
                log.lines()
                    .skip(log.lines().count().saturating_sub(30))
                    .map(str::to_owned),
            );
        }
        text.join("\n")
    }

    /// Makes clients skip a member that is about to end.
    fn forget(&self, number: usize) {
        *self.addresses[number].lock().unwrap() = None;
    }

    /// # Errors
    /// If the fault does not have the expected effect.
    pub(crate) async fn strike(
        &mut self,
        fault: Fault,
        recorder: &Arc<Recorder>,
    ) -> Result<(), String> {
        match fault {
            Fault::Kill(target) => {
                let number = self.find(target).await;
                self.forget(number);
                self.members[number].kill();
            }
            Fault::KillAll => {
                (0..MEMBERS).for_each(|number| self.forget(number));
                self.members.iter_mut().for_each(Member::kill);
            }
            Fault::Pause(target) => {
                let number = self.find(target).await;
                self.members[number].signal(Signal::STOP);
            }
            Fault::Stop(target) => {
                let number = self.find(target).await;
                self.forget(number);
                self.members[number].signal(Signal::TERM);
                let ended = self.members[number]
                    .process
                    .take()
                    .map(|mut process| process.wait());
                assert!(
                    ended.unwrap().unwrap().success(),
                    "member {number} did not shut down cleanly"
                );
            }
            Fault::CutOff(target) | Fault::Mute(target) | Fault::Deaf(target) => {
                self.environment.strike(fault, self.find(target).await);
            }
            Fault::FullDisk(target) => {
                let number = self.find(target).await;
                self.environment.strike(fault, number);
                return self.write_until_refused(number, recorder).await;
            }
            Fault::Cable(cable) => self.environment.strike(fault, cable),
            Fault::SlowDisk(..) | Fault::ClockJump(..) | Fault::Replace(_) => {
                unreachable!("the fault needs a simulated machine")
            }
        }
        Ok(())
    }

    /// Writes to a member with a full disk until it refuses, and then reads from it.
    ///
    /// The log has some room left, and small values would take too long to fill it.
    async fn write_until_refused(
        &self,
        member: usize,
        recorder: &Arc<Recorder>,
    ) -> Result<(), String> {
        let (channels, recorder) = (Channels::new(&self.addresses), Arc::clone(recorder));
        let mut client = Client {
            seed: 0,
            number: CLIENTS,
            channels,
            recorder,
            lease: CurrentLease::default(),
        };
        let deadline = Instant::now() + PATIENCE;
        let key = "large".to_owned();
        loop {
            let value = format!("{}.{}", "0".repeat(LARGE_BYTES), client.recorder.now());
            match client
                .ask(
                    member,
                    &Op::Put {
                        keys: vec![key.clone()],
                        value,
                    },
                    0,
                )
                .await
            {
                Err(refusal) if refusal.message() == NO_SPACE => break,
                _ if Instant::now() > deadline => {
                    return Err(format!(
                        "member {member} has a full disk, but accepts writes"
                    ));
                }
                Ok(_) => {}
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
        while let Err(error) = client.ask(member, &Op::Get { key: key.clone() }, 0).await {
            if Instant::now() > deadline {
                return Err(format!(
                    "member {member} has a full disk, and refuses reads: {error}"
                ));
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// The member that a fault hits. The first one if no member reports that it leads.
    async fn find(&self, target: Target) -> usize {
        if let Target::Member(number) = target {
            return number;
        }
        let mut channels = Channels::new(&self.addresses);
        for number in 0..MEMBERS {
            let Some(channel) = channels.to(number) else {
                continue;
            };
            let mut client = MaintenanceClient::new(channel);
            let status = timeout(FIND_WITHIN, client.status(pb::StatusRequest {})).await;
            let Ok(Ok(status)) = status else { continue };
            let status = status.into_inner();
            if status
                .header
                .is_some_and(|header| header.member_id == status.leader)
            {
                return number;
            }
        }
        0
    }

    /// All keys of a member at a revision.
    pub(crate) async fn keys(
        &self,
        member: usize,
        revision: i64,
    ) -> Result<BTreeMap<String, Event>, String> {
        let channel = Channels::new(&self.addresses)
            .to(member)
            .ok_or("the member does not run")?;
        let all = Bytes::from_static(b"\0");
        let request = pb::RangeRequest {
            key: all.clone(),
            range_end: all,
            revision,
            ..Default::default()
        };
        let deadline = Instant::now() + PATIENCE;
        let response = loop {
            match KvClient::new(channel.clone()).range(request.clone()).await {
                Ok(response) => break response.into_inner(),
                Err(error) if Instant::now() > deadline => return Err(error.to_string()),
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        };
        let event = |kv: &landbridge_kvstore_server::grpc::KeyValueMessage| {
            let key = String::from_utf8_lossy(kv.key()).into_owned();
            let event = Event {
                key: key.clone(),
                value: Some(String::from_utf8_lossy(kv.value()).into_owned()),
                revision: kv.mod_revision(),
                created: kv.create_revision(),
                version: kv.version(),
                lease: kv.lease(),
            };
            (key, event)
        };
        Ok(response.kvs.iter().map(event).collect())
    }
}
