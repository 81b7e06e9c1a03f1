//! The program on the command line.

use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use landbridge_lab::{unused_port, wait_until};
use tempfile::TempDir;

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_landbridge-apiserver"));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn serve(dir: &Path, port: u16) -> Command {
    let mut command = program();
    command
        .args([
            "serve",
            "--cluster",
            "paris",
            "--cluster-id",
            "1",
            "--data-dir",
        ])
        .arg(dir.join("data"));
    command.arg("--manifests").arg(dir.join("manifests"));
    command.args([
        "--listen",
        &format!("127.0.0.1:{port}"),
        "--advertise",
        &format!("https://127.0.0.1:{port}"),
    ]);
    command
        .arg("--admin-socket")
        .arg(dir.join("admin.sock"))
        .args(["--status-address", "127.0.0.1:0"]);
    command.args([
        "--pod-cidr",
        "10.1.0.0/16",
        "--service-cidr",
        "10.96.0.0/16",
    ]);
    command
}

fn dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("manifests")).unwrap();
    dir
}

fn error_of(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn the_program_serves_issues_certificates_and_stops_cleanly() {
    let dir = dir();
    let mut running = Running(
        serve(dir.path(), unused_port())
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap(),
    );
    wait_until("the admin socket accepts connections", || {
        UnixStream::connect(dir.path().join("admin.sock")).is_ok()
    });

    let certificate = |user: &str| {
        let mut command = program();
        command
            .args(["certificate", "--user", user, "--data-dir"])
            .arg(dir.path().join("data"));
        command
            .arg("--out")
            .arg(dir.path().join("out"))
            .output()
            .unwrap()
    };
    assert!(certificate("agent-a1").status.success());
    for file in ["ca.crt", "client.crt", "client.key"] {
        assert!(dir.path().join("out").join(file).exists(), "{file}");
    }
    assert!(error_of(&certificate("remote-lyon")).contains("clusterctl connect"));
    assert!(error_of(&certificate("admin-lyon")).contains("not a user of cluster paris"));

    // A second apiserver cannot use the same data directory, even with another port.
    let second = serve(dir.path(), unused_port()).output().unwrap();
    assert!(
        error_of(&second).contains("another process listens at"),
        "{second:?}"
    );

    let pid = rustix::process::Pid::from_child(&running.0);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert!(running.0.wait().unwrap().success());
    assert!(!dir.path().join("admin.sock").exists());
}

#[test]
fn invalid_settings_are_errors_before_anything_is_changed() {
    let dir = dir();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let error = error_of(&serve(dir.path(), port).output().unwrap());
    assert!(
        error.contains("--listen: cannot listen at 127.0.0.1:"),
        "{error}"
    );
    std::fs::remove_dir(dir.path().join("manifests")).unwrap();
    let error = error_of(&serve(dir.path(), unused_port()).output().unwrap());
    assert!(
        error.contains("--manifests:") && error.contains("is not a directory"),
        "{error}"
    );
    let error = error_of(
        &serve(dir.path(), unused_port())
            .args(["--max-clusters", "7"])
            .output()
            .unwrap(),
    );
    assert!(
        error.contains("--max-clusters: invalid number 7"),
        "{error}"
    );
    assert!(!dir.path().join("data").exists());
    assert_eq!(
        program()
            .args(["serve", "--nonsense"])
            .output()
            .unwrap()
            .status
            .code(),
        Some(2)
    );
}

#[test]
fn old_names_of_environment_variables_still_work() {
    let mut command = program();
    command.args([
        "serve",
        "--cluster",
        "paris",
        "--cluster-id",
        "1",
        "--manifests",
        "/nowhere",
    ]);
    command.args(["--advertise", "https://192.0.2.1:2379"]);
    assert_eq!(
        command.output().unwrap().status.code(),
        Some(2),
        "the CIDRs are missing"
    );
    command.env("LANDBRIDGE_APISERVER_POD_RANGE", "10.1.0.0/16,fd10:1::/32");
    command.env("LANDBRIDGE_APISERVER_SERVICE_RANGE", "10.96.0.0/16");
    assert!(error_of(&command.output().unwrap()).contains("--manifests: /nowhere"));
}

#[test]
fn check_prints_problems_of_manifests() {
    let dir = dir();
    let check = || {
        let mut command = program();
        command
            .args(["check", "--manifests"])
            .arg(dir.path().join("manifests"))
            .output()
            .unwrap()
    };
    std::fs::write(
        dir.path().join("manifests/n.yaml"),
        "apiVersion: v1\nkind: Node\nmetadata: {name: a}\n",
    )
    .unwrap();
    assert!(check().status.success());
    std::fs::write(
        dir.path().join("manifests/x.yaml"),
        "apiVersion: v1\nkind: Node\nmetadata: {name: A}\n",
    )
    .unwrap();
    let output = check();
    assert!(error_of(&output).contains("1 problem in"));
    assert!(String::from_utf8(output.stdout).unwrap().contains("x.yaml"));
}
