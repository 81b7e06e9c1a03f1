//! A network namespace of its own, so that every port of a command line is free.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use tempfile::TempDir;

use super::BINARY;
use crate::program::Running;

/// Timeout for a log message.
const TIMEOUT: Duration = Duration::from_mins(1);

/// The network namespace with the address 10.0.0.1, and the working directory of the command lines.
pub(super) struct Network {
    holder: Running,
    dir: TempDir,
}

/// A store that a command line has started.
pub(super) struct Started {
    running: Running,
    /// The lines of its log. A thread reads them, because a full pipe would block the store.
    log: mpsc::Receiver<String>,
}

impl Network {
    pub(super) fn new() -> Self {
        let script =
            "ip link set lo up && ip address add 10.0.0.1/24 dev lo && echo up && exec cat";
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c", script]);
        let mut holder = Running(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let mut up = [0; 3];
        holder
            .0
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut up)
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        let binary = env!("CARGO_BIN_EXE_landbridge-kvstore");
        std::os::unix::fs::symlink(binary, dir.path().join(BINARY)).unwrap();
        Self { holder, dir }
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a shell command in the namespace.
    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &self.holder.0.id().to_string(),
            "--user",
            "--net",
            "--preserve-credentials",
        ]);
        command
            .args(["sh", "-c", line])
            .current_dir(self.dir())
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap());
        command
    }

    /// Starts a command line in the background.
    pub(super) fn start(&self, line: &str, variables: &[(&str, &str)]) -> Started {
        let mut command = self.shell(&format!("exec {line}"));
        let mut running = Running(
            command
                .envs(variables.iter().copied())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        let (lines, log) = mpsc::channel();
        let stderr = BufReader::new(running.0.stderr.take().unwrap());
        // Lines without a receiver are discarded.
        thread::spawn(move || {
            stderr
                .lines()
                .map_while(Result::ok)
                .for_each(|line| drop(lines.send(line)));
        });
        Started { running, log }
    }

    /// The standard output of a shell command.
    pub(super) fn output(&self, line: &str) -> String {
        String::from_utf8(self.shell(line).output().unwrap().stdout).unwrap()
    }

    /// Writes a key. `endpoint` may be followed by flags.
    pub(super) fn put(&self, endpoint: &str) {
        let line =
            format!("ETCDCTL_API=3 etcdctl --command-timeout=30s --endpoints {endpoint} put k v");
        let output = self.shell(&line).output().unwrap();
        assert_eq!(
            output.stdout,
            b"OK\n",
            "{endpoint}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Creates certificates and keys for this machine, signed by one CA whose certificate is next to them.
    pub(super) fn sign(&self, paths: &[&str]) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
            .distinguished_name
            .push(DnType::CommonName, "etcd-ca");
        let ca = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        for path in paths {
            let path = self.dir().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let hosts = ["cp", "localhost", "10.0.0.1", "127.0.0.1"].map(str::to_owned);
            let mut params = CertificateParams::new(hosts).unwrap();
            params.distinguished_name.push(
                DnType::CommonName,
                path.file_name().unwrap().to_str().unwrap(),
            );
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let signed = params.signed_by(&key, &ca).unwrap();
            fs::write(path.with_file_name("ca.crt"), ca.pem()).unwrap();
            fs::write(path.with_extension("crt"), signed.pem()).unwrap();
            fs::write(path.with_extension("key"), key.serialize_pem()).unwrap();
        }
    }
}

impl Started {
    /// Waits until the log contains `words`.
    pub(super) fn wait_for(&self, words: &str) {
        let mut lines = Vec::new();
        while !lines
            .last()
            .is_some_and(|line: &String| line.contains(words))
        {
            match self.log.recv_timeout(TIMEOUT) {
                Ok(line) => lines.push(line),
                Err(error) => panic!("no {words:?} in the log ({error}):\n{}", lines.join("\n")),
            }
        }
    }

    /// Shuts it down.
    pub(super) fn terminate(mut self) {
        assert_eq!(self.running.terminate().code(), Some(0));
    }
}
