//! Starts the programs under test.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use landbridge_lab::unused_port;

/// The `landbridge-kvstore` binary with an empty environment.
pub(crate) fn store(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_landbridge-kvstore"));
    command
        .args(args)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .stdin(Stdio::null());
    command
}

/// Killed when dropped.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    /// Starts the store with its data in `data`, and waits until it reports that it is ready.
    pub(crate) fn start(data: &Path, url: &str, args: &[&str]) -> Self {
        // Several stores run at the same time, so each needs its own peer port.
        Self::start_program(store(&[]), data, url, &free_url(), args)
    }

    /// Like [`Self::start`], for any program with etcd's flags.
    pub(crate) fn start_program(
        mut command: Command,
        data: &Path,
        url: &str,
        peer: &str,
        args: &[&str],
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        manager
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        command.args([
            "-data-dir",
            data.to_str().unwrap(),
            "--listen-client-urls",
            url,
        ]);
        command.args(["--listen-peer-urls", peer]).args(args);
        command
            .env("NOTIFY_SOCKET", &path)
            .env("ETCD_ADVERTISE_CLIENT_URLS", url)
            .stderr(Stdio::null());
        let running = Self(command.spawn().unwrap());
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        assert_eq!(message[..length].trim_ascii(), b"READY=1");
        running
    }

    pub(crate) fn terminate(&mut self) -> ExitStatus {
        let killed = Command::new("kill")
            .arg(self.0.id().to_string())
            .status()
            .unwrap();
        assert!(killed.success());
        self.0.wait().unwrap()
    }
}

pub(crate) fn free_url() -> String {
    format!("http://127.0.0.1:{}", unused_port())
}

pub(crate) fn etcdctl(endpoint: &str, args: &[&str]) -> Output {
    let mut command = Command::new("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoint, "--command-timeout=30s"]);
    command.args(args).output().unwrap()
}
