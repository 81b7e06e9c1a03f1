//! `clusterctl demo`: the tour, and labs that outlive the commands that use them.

use std::process::{Command, Stdio};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, remove, traces, wait_until};

use crate::{CLUSTERCTL, clusterctl, error_line, succeed};

fn fail(args: &[&str]) -> String {
    error_line(clusterctl(args))
}

/// A lab of `demo lab`. It is removed when this is dropped, also if the test fails.
struct KeptLab(LabName);

impl Drop for KeptLab {
    fn drop(&mut self) {
        let _ = remove(&self.0);
    }
}

/// Builds two clusters of one node with one pod. If this process is killed, `demo clean` removes them.
fn kept(stem: &str) -> KeptLab {
    let lab = KeptLab(LabName::unique(stem).unwrap());
    let keeper = std::process::id().to_string();
    succeed(&[
        "demo",
        "lab",
        "--lab",
        lab.0.as_str(),
        "--nodes=1",
        "--pods=1",
        "--until-exit",
        &keeper,
    ]);
    lab
}

fn link(lab: &KeptLab, link: &str, args: &[&str]) -> String {
    succeed(&[&["demo", "link", "--lab", lab.0.as_str(), link], args].concat())
}

/// Whether a pod of cluster a reaches one of cluster b.
fn reaches(lab: &KeptLab) -> bool {
    let ping = ["a1p1", "--", "ping", "-qc3", "-i0.1", "-W2", "10.2.1.10"];
    clusterctl(&[&["demo", "exec", "--lab", lab.0.as_str()], &ping[..]].concat())
        .status
        .success()
}

/// The process ID of a link's relay.
fn relay_of(lab: &KeptLab, link: &str) -> String {
    let pattern = format!("demo relay {} {link}", lab.0);
    let found = Command::new("pgrep")
        .args(["-f", &pattern])
        .output()
        .unwrap();
    String::from_utf8(found.stdout).unwrap().trim().to_owned()
}

#[test]
fn a_lab_stays_until_down() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("kept");
    let name = lab.0.as_str();
    assert!(fail(&["demo", "lab", "--lab", name]).contains("exists already"));
    assert!(succeed(&["demo", "list"]).contains(name));
    assert!(succeed(&["demo", "list", "-o", "json"]).contains(&format!("\"name\": \"{name}\"")));
    assert!(
        succeed(&["demo", "hosts", "--lab", name])
            .contains("a1p1  pod     10.1.1.10   fd10:1:1::a")
    );

    // The first setting starts a relay process. Later settings use the same one.
    assert!(reaches(&lab));
    let delayed = link(&lab, "a", &["--outbound", "--delay", "50ms"]);
    assert!(
        delayed.contains("outbound   delay 50ms") && delayed.contains("inbound    clear"),
        "{delayed}"
    );
    link(&lab, "a", &["--inbound", "--cut"]);
    assert!(!reaches(&lab));
    let json = link(&lab, "a", &["-o", "json"]);
    assert!(json.contains("\"cut\": true"), "{json}");
    link(&lab, "a", &["--clear"]);
    assert_eq!(link(&lab, "a", &[]).matches("clear ").count(), 2);
    assert!(reaches(&lab));
    let exit = clusterctl(&[
        "demo", "exec", "--lab", name, "a1", "--", "sh", "-c", "exit 7",
    ]);
    assert_eq!(
        exit.status.code(),
        Some(7),
        "the exit code should be the program's own"
    );

    assert!(
        succeed(&["demo", "clean"])
            .lines()
            .all(|line| !line.contains(name)),
        "a kept lab is not stale"
    );
    succeed(&["demo", "down", "--lab", name]);
    assert!(!succeed(&["demo", "list"]).contains(name));
    assert!(fail(&["demo", "down", "--lab", name]).contains("no lab is named"));
}

#[test]
fn a_link_with_a_dead_relay_is_reported_and_can_be_repaired() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("relay");
    let name = lab.0.as_str();
    for mend in [&["--clear"][..], &["--outbound", "--delay", "1ms"]] {
        link(&lab, "b", &["--delay", "1ms"]);
        let relay = relay_of(&lab, "b");
        assert!(
            Command::new("kill")
                .args(["-9", &relay])
                .status()
                .unwrap()
                .success(),
            "{relay:?}"
        );
        let error = fail(&["demo", "link", "--lab", name, "b"]);
        assert!(
            error.contains(&format!("`clusterctl demo link --lab {name} b --clear`")),
            "{error}"
        );
        link(&lab, "b", mend);
        assert!(reaches(&lab), "{mend:?}");
    }
}

#[test]
fn commands_time_out_if_the_relay_hangs() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("stopped");
    link(&lab, "b", &["--delay", "1ms"]);
    let relay = relay_of(&lab, "b");
    assert!(
        Command::new("kill")
            .args(["-STOP", &relay])
            .status()
            .unwrap()
            .success(),
        "{relay:?}"
    );
    let error = fail(&["demo", "link", "--lab", lab.0.as_str(), "b", "--clear"]);
    assert!(
        error.contains(&format!("the relay of link b, process {relay}")),
        "{error}"
    );
    assert!(
        Command::new("kill")
            .args(["-CONT", &relay])
            .status()
            .unwrap()
            .success(),
        "{relay:?}"
    );
    link(&lab, "b", &["--clear"]);
    assert!(reaches(&lab));
}

#[test]
fn concurrent_changes_of_one_link_are_serialized() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("turns");
    for _ in 0..3 {
        std::thread::scope(|scope| {
            for direction in ["--outbound", "--inbound", "--outbound", "--inbound"] {
                let lab = &lab;
                scope.spawn(move || link(lab, "a", &[direction, "--delay", "1ms"]));
            }
        });
        let shown = link(&lab, "a", &[]);
        assert_eq!(shown.matches("delay 1ms").count(), 2, "{shown}");
        assert_eq!(relay_of(&lab, "a").lines().count(), 1);
        link(&lab, "a", &["--clear"]);
        assert!(reaches(&lab));
    }
}

#[test]
fn a_lab_is_stale_after_the_process_of_until_exit_has_ended() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = KeptLab(LabName::unique("stale").unwrap());
    let name = lab.0.as_str();
    let mut keeper = Command::new("sleep").arg("600").spawn().unwrap();
    succeed(&[
        "demo",
        "lab",
        "--lab",
        name,
        "--nodes=1",
        "--pods=0",
        "--until-exit",
        &keeper.id().to_string(),
    ]);
    let line_of = |list: String| {
        list.lines()
            .find(|line| line.starts_with(name))
            .map(str::to_owned)
    };
    assert!(
        line_of(succeed(&["demo", "list"]))
            .unwrap()
            .ends_with("until `demo down`")
    );
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    // A concurrent test may have removed it with its own `demo clean`.
    assert!(
        line_of(succeed(&["demo", "list"])).is_none_or(|line| line.ends_with("run `demo clean`"))
    );
    succeed(&["demo", "clean"]);
    wait_until("the lab to be gone", || {
        line_of(succeed(&["demo", "list"])).is_none()
    });
}

#[test]
fn clean_does_not_disturb_concurrent_up_and_down() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                succeed(&["demo", "clean"]);
            }
        });
        let churned = std::panic::catch_unwind(|| {
            for _ in 0..10 {
                let lab = kept("churn");
                succeed(&["demo", "down", "--lab", lab.0.as_str()]);
            }
        });
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        churned.unwrap();
    });
}

#[test]
fn a_lab_cannot_be_removed_from_one_of_its_hosts() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("within");
    let name = lab.0.as_str();
    let down = [CLUSTERCTL, "demo", "down", "--lab", name];
    let error = fail(&[&["demo", "exec", "--lab", name, "a1", "--"], &down[..]].concat());
    assert!(error.contains("leave the host first"), "{error}");
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = kept("pipe");
    let script = format!("{CLUSTERCTL} demo hosts --lab {} | true", lab.0);
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
}

#[test]
fn the_tour_succeeds_and_leaves_nothing() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    // The second run would notice leftovers that `traces` does not know.
    for _ in 0..landbridge_lab::by_size(1, 2) {
        let mut tour = Command::new(CLUSTERCTL);
        let tour = tour
            .args(["demo", "run"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lab: LabName = format!("tour-{}-0", tour.id()).parse().unwrap();
        let output = tour.wait_with_output().unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        assert!(
            output.status.success() && stdout.contains("removed everything"),
            "{stdout}\n{stderr}"
        );
        assert_eq!(traces(&lab), [""; 0]);
    }
}

#[test]
fn errors_about_invalid_values_have_an_example() {
    for (args, expected) in [
        (["demo", "link", "a", "--loss=ten"], "0.5%"),
        (["demo", "link", "a", "--rate=10"], "10mbit"),
        (["demo", "link", "a", "--delay=50"], "time unit needed"),
        (
            ["demo", "lab", "--lab=A.b", "--nodes=1"],
            "lower-case letters",
        ),
    ] {
        let output = clusterctl(&args);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(error.contains(expected), "{error}");
    }
}
