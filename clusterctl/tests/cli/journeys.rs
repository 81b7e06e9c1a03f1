//! What users type and see, with the clusters of `clusterctl demo up`.
//!
//! Each step runs the program and compares its output with the text below. Numbers that vary are replaced by `N`,
//! and the version of this build by `CURRENT`.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, remove, traces, wait_until};
use regex::Regex;
use tempfile::{NamedTempFile, TempDir};

use crate::CLUSTERCTL;

/// The clusters of `demo up` in a lab of their own, and a user without configuration.
pub(crate) struct Playground {
    lab: LabName,
    pub(crate) home: TempDir,
}

impl Drop for Playground {
    fn drop(&mut self) {
        let _ = remove(&self.lab);
    }
}

/// A running command. It is killed when this is dropped.
pub(crate) struct Background {
    pub(crate) process: Child,
    output: NamedTempFile,
}

impl Background {
    /// What it has printed so far.
    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.output.path()).unwrap()).into_owned()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Playground {
    pub(crate) fn new() -> Self {
        Self {
            lab: LabName::unique("play").unwrap(),
            home: tempfile::tempdir().unwrap(),
        }
    }

    /// The file that names both clusters.
    pub(crate) fn config(&self) -> PathBuf {
        Path::new("/var/lib/landbridge/lab")
            .join(self.lab.as_str())
            .join("clusterctl.yaml")
    }

    /// `clusterctl`, as this user calls it.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(CLUSTERCTL);
        command
            .arg0("clusterctl")
            .args(args)
            .current_dir("/")
            .env_clear();
        command
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("LANG", "C.UTF-8");
        command
            .env("HOME", self.home.path())
            .env("CLUSTERCTL_LAB", self.lab.as_str());
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> (i32, String) {
        let Output {
            status,
            stdout,
            stderr,
        } = self.command(args).output().unwrap();
        let text = String::from_utf8([stdout, stderr].concat()).unwrap();
        assert!(
            !text.contains('\u{1b}'),
            "colours belong on a terminal only: {text}"
        );
        (status.code().unwrap(), text)
    }

    /// Starts a command in the background.
    pub(crate) fn start(&self, args: &[&str]) -> Background {
        let output = NamedTempFile::new_in(self.home.path()).unwrap();
        let file = || output.as_file().try_clone().unwrap();
        Background {
            process: self
                .command(args)
                .stdout(file())
                .stderr(file())
                .spawn()
                .unwrap(),
            output,
        }
    }

    /// Runs a command, and compares its output and exit code.
    fn expect(&self, args: &[&str], code: i32, expected: &str) {
        let (actual_code, text) = self.run(args);
        let text = without_numbers(&text.replace("(kernel)", "(user space)"));
        assert_eq!(text.trim(), expected.trim(), "clusterctl {args:?}");
        assert_eq!(actual_code, code, "clusterctl {args:?}: {text}");
    }

    /// Repeats a command that changes nothing, until it has this output and exit code. A node may be late on a busy machine.
    fn expect_soon(&self, args: &[&str], code: i32, expected: &str) {
        wait_until(&format!("clusterctl {args:?} to print {expected}"), || {
            let (actual_code, text) = self.run(args);
            (actual_code == code
                && without_numbers(&text.replace("(kernel)", "(user space)")).trim()
                    == expected.trim())
            .then_some(())
            .ok_or(text)
        });
    }

    /// Sends a signal to a program on a node.
    pub(crate) fn signal(&self, signal: &str, program: &str, node: &str) {
        let pattern = format!("{program} .*/{}/hosts/{node}/", self.lab);
        let found = Command::new("pgrep")
            .args(["-f", &pattern])
            .output()
            .unwrap();
        let process = String::from_utf8(found.stdout).unwrap();
        assert_eq!(process.lines().count(), 1, "{pattern}: {process}");
        assert!(
            Command::new("kill")
                .args([signal, process.trim()])
                .status()
                .unwrap()
                .success()
        );
    }

    pub(crate) fn up(&self) -> String {
        let (code, text) = self.run(&[
            "demo",
            "up",
            "--until-exit",
            &std::process::id().to_string(),
        ]);
        assert_eq!(code, 0, "{text}");
        text
    }
}

/// Replaces what varies from run to run, and the spaces that align columns.
fn without_numbers(text: &str) -> String {
    let text = text.replace(concat!("  ", env!("CARGO_PKG_VERSION")), "  CURRENT");
    let text = Regex::new(r"\b\d+(\.\d+)? ?(ms|s|days|hours|m)\b")
        .unwrap()
        .replace_all(&text, "N $2");
    let text = Regex::new(r"\brevision \d+|\d+ revisions? behind|up to date")
        .unwrap()
        .replace_all(&text, "revision N");
    let text = Regex::new(r"\b\d\d answered|\b\d+\.\d+ to")
        .unwrap()
        .replace_all(&text, "N");
    // Those of a Gateway may come a moment later.
    let text = Regex::new(r"\b\d+ addresses")
        .unwrap()
        .replace_all(&text, "N addresses");
    let text = Regex::new(r"\b\d+ %").unwrap().replace_all(&text, "N %");
    let text = Regex::new(r"\b20\d\d-\d\d-\d\d\b")
        .unwrap()
        .replace_all(&text, "DATE");
    let text = Regex::new(r"\S+@\S+, (just now|.+ ago)")
        .unwrap()
        .replace_all(&text, "AUTHOR");
    let text = Regex::new(r"  +").unwrap().replace_all(&text, "  ");
    Regex::new(r" +\n")
        .unwrap()
        .replace_all(&text, "\n")
        .into_owned()
}

#[test]
fn the_first_minutes() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    let (code, error) = user.run(&["connect", "a", "b"]);
    assert!(
        code == 1 && error.contains("unknown cluster \"a\""),
        "{error}"
    );

    let text = user.up();
    assert!(
        text.contains("clusterctl connect a b") && text.contains("clusterctl demo down"),
        "{text}"
    );
    assert!(user.up().contains("clusters a and b have been running for"));

    user.expect_soon(&["status"], 0, UNCONNECTED);
    user.expect(&["connect", "a", "b"], 0, CONNECT);
    user.expect_soon(&["status"], 0, CONNECTED);
    user.expect_soon(&["services"], 0, SERVICES);
    user.expect_soon(&["demo", "requests"], 0, REQUESTS);

    let (code, text) = user.run(&["drain", "b", "--wait"]);
    // The shop has clients all the time, so a node may count one of their last connections.
    let text = Regex::new(r"  open connections: shop/.*\n")
        .unwrap()
        .replace(&text, "");
    assert_eq!((code, without_numbers(&text).trim()), (0, DRAIN.trim()));
    until_b_gets_no_requests(&user);
    user.expect_soon(&["status"], 0, DRAINED);
    user.expect(&["undrain", "b"], 0, "✓ cluster b is in service again");

    user.expect(&["certs", "a"], 0, CERTIFICATES);
    user.expect(
        &["certs", "--min", "100days", "-o", "name", "b"],
        3,
        "b/ca\nb/server\nb/admin\nb/agent b1\nb/agent b2\nb/peer a",
    );
    user.expect_soon(&["nodes", "-o", "name"], 0, "a/a1\na/a2\nb/b1\nb/b2");
    let (code, text) = user.run(&["check"]);
    assert!(
        code == 0 && text.contains("✓ M0302 all agents report") && text.contains("checks passed"),
        "{text}"
    );

    user.expect_soon(&["peers", "-o", "name"], 0, "a/b\nb/a");
    user.expect_soon(
        &["status", "-o", "jsonpath={.clusters[*].cluster}"],
        0,
        "a b",
    );
    user.expect_soon(&["status", "--context", "b", "-o", "name"], 0, "b");
    shell_completes_names(&user);
    weights_are_measured(&user);
    a_cluster_dies(&user);

    // An agent that ends is a problem with a next step.
    user.signal("-KILL", "landbridge-agent", "a2");
    user.expect_soon(&["status", "a"], 3, WITHOUT_AGENT);
    let (code, text) = user.run(&["check", "a"]);
    assert!(
        code == 3 && text.contains("✗ M0302 all agents report"),
        "{text}"
    );

    let (code, text) = user.run(&["explain", "M0302"]);
    assert!(
        code == 0 && text.starts_with("M0302") && text.contains("all agents report\n\n"),
        "{text}"
    );

    // A cluster that does not respond is named, and the others are shown.
    user.signal("-STOP", "landbridge-apiserver", "b1");
    let (code, text) = user.run(&["services", "--timeout", "5s"]);
    assert!(
        code == 5 && text.contains("cluster b did not respond within 5s"),
        "{text}"
    );
    assert!(text.contains("a 2/2, b 2"), "{text}");
    let (code, text) = user.run(&["drain", "b", "--from", "a", "--force", "--timeout", "1m"]);
    assert!(
        code == 0 && text.contains("drained from cluster a, but not confirmed by node a/a2"),
        "{text}"
    );
    a_report_has_the_clusters_that_respond(&user);
}

fn shell_completes_names(user: &Playground) {
    let complete = |args: &[&str]| {
        let output = user
            .command(args)
            .arg0("kubectl_complete-landbridge")
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(complete(&["drain", ""]).starts_with("a\nb\n"));
    wait_until("the names of services", || {
        complete(&["services", "weight", "shop/c"]) == "shop/cart\n:4\n"
    });
    let mut fish = user.command(&["--", "clusterctl", "explain", "M0302"]);
    assert!(
        fish.env("COMPLETE", "fish")
            .output()
            .unwrap()
            .stdout
            .starts_with(b"M0302")
    );
}

fn weights_are_measured(user: &Playground) {
    let mut watch = user.start(&[
        "services",
        "weight",
        "shop/cart",
        "a=100",
        "b=0",
        "--watch",
        "--timeout",
        "1m",
    ]);
    let status = wait_until("connections to follow the weights", || {
        user.run(&["demo", "requests", "--count=20"]);
        watch.process.try_wait().unwrap()
    });
    let text = watch.output();
    let last = text.lines().last().unwrap_or_default();
    assert!(
        status.success() && last.starts_with('✓') && last.contains("connections within the last"),
        "{text}"
    );
    until_b_gets_no_requests(user);
    assert_eq!(
        user.run(&[
            "services",
            "weight",
            "shop/cart",
            "--reset",
            "--timeout",
            "1m"
        ])
        .0,
        0
    );
}

fn until_b_gets_no_requests(user: &Playground) {
    user.expect_soon(&["demo", "requests"], 0, REQUESTS_OF_DRAINED);
}

fn a_cluster_dies(user: &Playground) {
    let events = user.start(&["events", "a"]);
    let wait_for = |start: &str| {
        wait_until(start, || {
            let text = events.output();
            text.lines()
                .any(|line| line.contains(start) && line.contains("cluster b"))
                .then_some(())
                .ok_or(text)
        });
    };
    assert_eq!(user.run(&["demo", "link", "b", "--cut"]).0, 0);
    wait_for("✗ a: ");
    wait_until("the backends of b to be unhealthy", || {
        user.run(&["services", "a"]).1.contains("a 2/2, b 0")
    });
    let (code, text) = user.run(&["services", "--at-risk", "a"]);
    assert!(code == 3 && text.contains("cluster a, node a/a2"), "{text}");
    let (code, text) = user.run(&["drain", "a", "--dry-run"]);
    assert!(code == 6 && text.contains("shop/cart, shop/db"), "{text}");
    assert_eq!(user.run(&["demo", "link", "b", "--clear"]).0, 0);
    wait_for("✓ a: over: ");
    wait_until("all problems to end", || user.run(&["status"]).0 == 0);
}

fn a_report_has_the_clusters_that_respond(user: &Playground) {
    let path = user.home.path().join("report.tar.gz");
    let (code, text) = user.run(&["report", "-o", path.to_str().unwrap()]);
    assert!(
        code == 5 && text.contains("cluster b did not respond"),
        "{text}"
    );
    let content = Command::new("tar")
        .arg("-xzOf")
        .arg(&path)
        .output()
        .unwrap()
        .stdout;
    let content = String::from_utf8(content).unwrap();
    assert!(
        content.contains("M0302") && content.contains("\"cluster\": \"a\""),
        "{content}"
    );
    assert!(
        !content.contains("172.30.") && !content.contains("BEGIN"),
        "{content}"
    );
}

#[test]
fn kubectl_and_the_manual_know_the_commands() {
    let help = Command::new(CLUSTERCTL)
        .arg0("kubectl-landbridge")
        .args(["drain", "--help"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8(help.stdout)
            .unwrap()
            .contains("Usage: kubectl landbridge drain")
    );
    let folder = tempfile::tempdir().unwrap();
    crate::succeed(&["man-pages", folder.path().to_str().unwrap()]);
    let page = std::fs::read_to_string(folder.path().join("clusterctl-drill-run.1")).unwrap();
    assert!(page.contains("Exit codes"), "{page}");
}

const UNCONNECTED: &str = "
CLUSTER  STATUS  NODES READY  PODS  PEERS  GLOBAL SERVICES  CERTIFICATES  VERSION
a  ok  2/2  6  -  2  N days  CURRENT
b  ok  2/2  6  -  2  N days  CURRENT

✓ no problems found; the clusters are not connected: clusterctl connect a b";

const CONNECT: &str = "
Preflight
  ✓ clusters a (ID 1) and b (ID 2), in a mesh of up to 255 clusters
  ✓ pod CIDRs do not overlap: 10.1.0.0/16, fd10:1::/32 and 10.2.0.0/16, fd10:2::/32
  ✓ a may have nodes in 172.30.1.0/24, fd30:1::/64, and b in 172.30.2.0/24, fd30:2::/64
  ✓ clocks differ by N ms
Certificates
  ✓ a and b signed certificates for each other; private keys stay in their cluster
Peers
  ✓ a has the peer b (revision N), b has the peer a (revision N)
Verify
  ✓ all nodes have the records of the other cluster: a has 2 nodes, 4 identities, N addresses and 2 services of b, \
b has 2 nodes, 4 identities, N addresses and 2 services of a
  ✓ all 8 paths between nodes work: round-trip time N N ms
  ✓ the traffic is encrypted with WireGuard (user space)
connected a and b in N s";

const CONNECTED: &str = "
CLUSTER  STATUS  NODES READY  PODS  PEERS  GLOBAL SERVICES  CERTIFICATES  VERSION
a  ok  2/2  6  b  2  N days  CURRENT
b  ok  2/2  6  a  2  N days  CURRENT

CLUSTERS  PODS' PATH  ROUND TRIP  LOSS  RECORDS  ENCRYPTION
a - b  ok  N ms  N %  synced  WireGuard (user space)

✓ no problems found";

const SERVICES: &str = "
SERVICE  EXPORTED BY  IMPORTED BY  HEALTHY BACKENDS  WEIGHTS  TRAFFIC  FAILED  OPEN
shop/cart  a, b  a, b  a 2/2, b 2/2  -  a N %, b N %  N %  0
shop/db  a, b  a, b  a 1/1, b 1/1  -  a N %, b N %  N %  0";

const REQUESTS: &str = "
FROM  TO  REQUESTS
a/web-1  shop/cart  N by a, N by b
b/web-1  shop/cart  N by a, N by b";

const REQUESTS_OF_DRAINED: &str = "
FROM  TO  REQUESTS
a/web-1  shop/cart  100 answered by a
b/web-1  shop/cart  100 answered by a";

const DRAIN: &str = "
✓ cluster b gets no new connections: all nodes have confirmed
  Progress: clusterctl status  Undo: clusterctl undrain b";

const DRAINED: &str = "
CLUSTER  STATUS  NODES READY  PODS  PEERS  GLOBAL SERVICES  CERTIFICATES  VERSION
a  ok  2/2  6  b  2  N days  CURRENT
b  ok  2/2  6  a  2  N days  CURRENT

CLUSTERS  PODS' PATH  ROUND TRIP  LOSS  RECORDS  ENCRYPTION
a - b  ok  N ms  N %  synced  WireGuard (user space)

DRAINED  NEW CONNECTIONS  OPEN  FROM  BY  UNDO
cluster b  none  none  all clusters  AUTHOR  clusterctl undrain b

✓ no problems found";

const CERTIFICATES: &str = "
CLUSTER  CERTIFICATE  EXPIRES  TIME LEFT  RENEWAL
a  ca  DATE  N days  clusterctl replace-ca a
a  server  DATE  N days  automatic
a  admin  DATE  N days  automatic
a  agent a1  DATE  N days  automatic
a  agent a2  DATE  N days  automatic
a  peer b  DATE  N days  automatic";

const WITHOUT_AGENT: &str = "
CLUSTER  STATUS  NODES READY  PODS  PEERS  GLOBAL SERVICES  CERTIFICATES  VERSION
a  2 problems  1/2  3  b  2  N days  CURRENT

CLUSTERS  PODS' PATH  ROUND TRIP  LOSS  RECORDS  ENCRYPTION
a - b  ok  N ms  N %  synced  WireGuard (user space)

✗ cluster a: node a2: its agent does not report; check that it runs and can reach the store
  clusterctl explain M0302
✗ cluster a: Gateway shop/door: node a2 serves it only as long as its proxy keeps running, because its agent does not report
  clusterctl explain M0318";

#[test]
fn two_administrators_connect_their_clusters_and_publish_a_service() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    user.up();
    // A policy of the shop selects pods of both clusters.
    let (code, text) = user.run(&["policy", "lint", "a"]);
    assert!(
        code == 3
            && text.contains(".yaml:14:11: M0604")
            && text.contains("clusterctl explain M0604"),
        "{text}"
    );

    let invited = user
        .command(&["invite", "--cluster", "b"])
        .output()
        .unwrap();
    let hints = String::from_utf8(invited.stderr).unwrap();
    assert!(
        invited.status.success() && hints.contains("valid for one cluster and 15m"),
        "{hints}"
    );
    let token = user.home.path().join("b.token");
    std::fs::write(&token, invited.stdout).unwrap();
    let join = ["join", token.to_str().unwrap(), "--cluster", "a"];
    assert_eq!(user.run(&["invites", "-o", "name"]).1.lines().count(), 1);
    user.expect(&join, 0, CONNECT);
    let (code, text) = user.run(&join);
    assert!(
        code == 1 && !text.contains("revision"),
        "a token works once: {text}"
    );
    user.expect(&["invites"], 0, "no valid invites found");
    user.expect(&["policy", "lint"], 0, LINTED);
    user.mistakes_in_a_file();

    user.expect_soon(
        &["services", "--at-risk"],
        0,
        "✓ no service depends on a single cluster or node",
    );
    user.expect(
        &["drain", "b", "--service", "shop/db", "--wait"],
        0,
        DRAIN_DB,
    );
    user.expect_soon(&["services", "--at-risk"], 3, AT_RISK);
    let (code, text) = user.run(&["services", "publish", "shop/web"]);
    assert!(
        code == 0 && text.matches("shop/web is global in cluster").count() == 2,
        "{text}"
    );
    wait_until("both clusters to share the service", || {
        user.run(&["services"])
            .1
            .contains("shop/web   a, b         a, b         a 1/1, b 1/1")
    });
    user.expect_soon(
        &["bpf", "services", "list", "a/a1", "shop/web"],
        0,
        WEB_SERVICE,
    );
    user.expect_soon(&["bpf", "policy", "list", "b/shop/db-1"], 0, DB_POLICY);
    let (code, text) = user.run(&["bpf", "ipcache", "list", "a/a1", "10.2.2.0/24"]);
    assert!(
        code == 0 && text.contains("b/shop/db-1") && text.contains("172.30.2.2"),
        "{text}"
    );
    let (code, text) = user.run(&["bpf", "connections", "list", "a/shop/web-1"]);
    assert!(code == 0 && text.contains("a/shop/web-1:"), "{text}");
}

impl Playground {
    fn mistakes_in_a_file(&self) {
        let file = self.home.path().join("p.yaml");
        let name = file.to_str().unwrap();
        std::fs::write(&file, MISTAKES).unwrap();
        let (code, text) = self.run(&["policy", "lint", "-f", name, "a"]);
        let places: Vec<_> = text
            .lines()
            .filter_map(|line| line.split(name).nth(1))
            .collect();
        let policy = "CiliumNetworkPolicy shop/cart";
        let expected = [
            format!(":11:7: M0606 {policy}"),
            format!(":12:7: M0604 {policy}"),
            format!(":15:7: M0602 {policy}"),
        ];
        assert_eq!(
            (code, places.join("\n")),
            (3, expected.join("\n")),
            "{text}"
        );
        let (code, text) = self.run(&["policy", "lint", "-f", name, "--offline"]);
        assert!(
            code == 3 && text.contains("can no longer reach") && !text.contains("M0604"),
            "{text}"
        );
    }
}

/// Web calls the global service cart from both clusters, and nothing is named webb.
const MISTAKES: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata:
  name: cart
  namespace: shop
spec:
  endpointSelector:
    matchLabels: {app: cart}
  ingress:
  - fromEndpoints:
    - matchLabels: {app: web}
    - matchLabels: {app: webb}
  - toPorts:
    - ports: [{port: '80'}]
      terminatingTLS: {}
";

const LINTED: &str = "
✓ 1 policy in cluster a: no mistakes found
✓ 1 policy in cluster b: no mistakes found";

const DRAIN_DB: &str = "
✓ service shop/db in cluster b gets no new connections: all nodes have confirmed
  Progress: clusterctl status  Undo: clusterctl undrain b --service shop/db";

const AT_RISK: &str = "
SERVICE  IS LOST WITH  HEALTHY BACKENDS
shop/db  cluster a, node a/a2  a 1/1, b 1/1 drained";

const WEB_SERVICE: &str = "
SERVICE  ADDRESS  BACKENDS
shop/web  10.96.0.10:80/TCP  a/shop/web-1:8080, b/shop/web-1:8080";

const DB_POLICY: &str = "
POD  DIRECTION  VERDICT  OTHER SIDE  PORTS
shop/db-1  ingress  allow  app=cart in shop of cluster a  5432/TCP
shop/db-1  ingress  allow  app=cart in shop of cluster b  5432/TCP
shop/db-1  ingress  deny  everyone else  all
shop/db-1  egress  allow  everyone, because there is no policy  all";

#[test]
fn everything_is_removed_after_a_crash_and_a_reboot() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    // Killed while it starts: the next start removes what is left.
    let mut up = user
        .command(&["demo", "up"])
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    // The first trace is an empty folder, which is not yet a lab that has to be removed.
    wait_until("the lab to have a network namespace", || {
        let traces = traces(&user.lab);
        traces.iter().any(|trace| trace.starts_with("/run/netns/"))
    });
    up.kill().unwrap();
    up.wait().unwrap();

    let text = user.up();
    assert!(
        text.contains("an interrupted `demo up` had left behind"),
        "{text}"
    );

    // After a reboot there are no programs and no records, but the files on the disk.
    let data = Path::new("/var/lib/landbridge/lab").join(user.lab.as_str());
    let copy = user.home.path().join("data");
    assert!(
        Command::new("cp")
            .arg("--archive")
            .args([&data, &copy])
            .status()
            .unwrap()
            .success()
    );
    user.run(&["demo", "down"]);
    assert_eq!(traces(&user.lab), [""; 0]);
    assert!(
        Command::new("cp")
            .arg("--archive")
            .args([&copy, &data])
            .status()
            .unwrap()
            .success()
    );
    let (code, text) = user.run(&["demo", "down"]);
    assert!(code == 0 && text.contains("removed"), "{text}");
    assert_eq!(traces(&user.lab), [""; 0]);
    let (code, text) = user.run(&["demo", "down"]);
    assert!(code == 1 && text.contains("no lab is named"), "{text}");
}
