//! Streaming replication between two PostgreSQL servers in pods.

use std::cell::Cell;
use std::path::PathBuf;

use landbridge_lab::requirement::programs_of;
use landbridge_lab::{Host, Process, RunningPod, wait_until};

use crate::payloads::SECRET;

/// PostgreSQL refuses to run as root.
const AS_USER: &str = "unshare --user --map-user=1000 --map-group=1000";
const SENDER: &str =
    "select pid, client_port, backend_start from pg_stat_replication where state = 'streaming'";

pub(super) struct Replication {
    primary: Server,
    standby: Server,
    /// Identifies the connection on which the standby has started to stream.
    sender: String,
    row_count: Cell<u32>,
}

impl Replication {
    pub(super) fn start(primary_pod: &RunningPod, standby_pod: &RunningPod) -> Self {
        let primary = Server::start(
            primary_pod,
            "initdb --no-sync --username postgres --auth trust",
        );
        primary.query("create table notes (text text)");

        let address = primary_pod.address();
        let standby = Server::start(
            standby_pod,
            &format!(
                "pg_basebackup --host {address} --username postgres --checkpoint fast --no-sync --write-recovery-conf"
            ),
        );

        let sender = wait_until("the standby to stream", || {
            Some(primary.query(SENDER)).filter(|sender| !sender.is_empty())
        });
        Self {
            primary,
            standby,
            sender,
            row_count: Cell::new(0),
        }
    }

    /// Checks that new rows reach the standby on the first connection.
    pub(super) fn assert_continues(&self) {
        let marker = String::from_utf8_lossy(SECRET);
        self.primary.query(&format!(
            "insert into notes select '{marker}' from generate_series(1, 5000)"
        ));
        self.row_count.set(self.row_count.get() + 5000);

        wait_until("the rows to arrive", || {
            self.standby.query("select count(*) from notes") == self.row_count.get().to_string()
        });
        assert_eq!(self.primary.query(SENDER), self.sender);
    }
}

struct Server {
    host: Host,
    _process: Process,
}

impl Server {
    /// Creates the data directory with the command `create`, and starts a server on it.
    fn start(pod: &RunningPod, create: &str) -> Self {
        let host = pod.host().clone();
        let data = host.data_folder().unwrap().join("postgres");
        let data = data.display();
        let programs = programs();
        let programs = programs.display();

        host.shell(&format!(
            "{AS_USER} {programs}/{create} --pgdata {data}
             echo 'host replication all all trust' >>{data}/pg_hba.conf"
        ))
        .unwrap();

        let mut command = host.command("sh").unwrap();
        command.arg("-c").arg(format!(
            "exec {AS_USER} {programs}/postgres -D {data} -h '*' -k '' -F -c dynamic_shared_memory_type=mmap -c shared_buffers=16MB"
        ));
        let process = host.spawn("postgres", command).unwrap();

        wait_until("PostgreSQL to start", || {
            let readiness = host.shell(&format!("{programs}/pg_isready --host 127.0.0.1"));
            readiness.map_err(|_| process.log())
        });
        Self {
            host,
            _process: process,
        }
    }

    fn query(&self, sql: &str) -> String {
        let psql = programs().join("psql");
        let arguments = ["-h", "127.0.0.1", "-U", "postgres", "-Atc", sql];
        let output = self
            .host
            .command(psql)
            .unwrap()
            .args(arguments)
            .output()
            .unwrap();

        assert!(output.status.success(), "{sql}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

fn programs() -> PathBuf {
    programs_of("postgresql").unwrap()
}
