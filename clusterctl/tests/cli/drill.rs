//! `clusterctl drill` with the clusters of `demo up`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;
use serde_json::Value;

use crate::journeys::Playground;

const KILL: [&str; 7] = ["drill", "run", "--kill", "b", "--service", "shop/cart", "--baseline=1s"];

/// Starts a long drill, and waits for its fault.
fn start(user: &Playground) -> Child {
    let mut command =
        user.command(&[&KILL[..], &["--duration=5m", "--rate=50", "--max-errors=100%"]].concat());
    let mut drill = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(drill.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("fault on")), "the drill has ended");
    // Keeps the pipe open until the drill has ended.
    std::thread::spawn(move || lines.for_each(drop));
    drill
}

/// Whether another drill could start.
fn is_over(user: &Playground) -> bool {
    let (code, text) = user.run(&[&KILL[..], &["--dry-run"]].concat());
    assert!(code == 0 || text.contains("of another drill"), "{text}");
    code == 0
}

/// Clusters that answer the requests of cluster a.
fn answering(user: &Playground) -> String {
    let (_, text) = user.run(&["demo", "requests", "--count=40"]);
    text.lines().find(|line| line.starts_with("a/web-1")).unwrap_or_default().to_owned()
}

#[test]
fn a_drill_measures_a_failover_and_always_ends_its_fault() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    user.up();
    let (code, text) = user.run(&["connect", "a", "b"]);
    assert_eq!(code, 0, "{text}");
    refusals(&user);
    a_failover_is_measured(&user);

    // Ctrl-C ends the fault at once.
    let mut drill = start(&user);
    assert!(!is_over(&user));
    let id = drill.id().to_string();
    assert!(Command::new("kill").args(["-INT", &id]).status().unwrap().success());
    assert_eq!(drill.wait().unwrap().code(), Some(130));
    assert!(is_over(&user));

    // If the program dies, its lease ends the fault.
    let mut drill = start(&user);
    drill.kill().unwrap();
    drill.wait().unwrap();
    assert!(!is_over(&user));
    wait_until("the lease to end", || is_over(&user));
    wait_until("cluster b to answer again", || answering(&user).contains("by b"));
}

fn a_failover_is_measured(user: &Playground) {
    let short = ["--duration=5s", "--recovery=6s", "--http=/", "--max-errors=50%", "-o", "json"];
    let output = user.command(&[&KILL[..], &short].concat()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{text}");
    for event in ["fault on", "first error: ", "new connections avoid cluster b", "fault off"] {
        assert!(text.contains(event), "{event} is missing in {text}");
    }
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let millis = |name: &str| report[name].as_u64().unwrap_or_else(|| panic!("no {name}: {text}"));
    assert!(millis("detectMillis") > 0 && millis("recoverMillis") > 0, "{text}");
    let [before, during, after] = &report["phases"].as_array().unwrap()[..] else { panic!("{report}") };
    assert!(before["errors"] == 0 && during["errors"].as_u64().unwrap() > 0, "{before} {during} {after}");
    assert!(before["clusters"]["b"].as_u64() > Some(0), "{before}");

    // The report stays.
    let id = report["id"].as_str().unwrap();
    let folder = user.home.path().join(".local/share/landbridge/drills");
    let page = std::fs::read_to_string(folder.join(id).with_extension("html")).unwrap();
    assert!(page.contains("cluster b is unreachable for all others"), "{page}");
    let (_, list) = user.run(&["drill", "list"]);
    assert!(list.contains(id) && list.contains("passed"), "{list}");
    let (code, shown) = user.run(&["drill", "show"]);
    assert!(code == 0 && shown.contains("time to detect") && shown.contains("--kill b"), "{shown}");
    let (code, compared) = user.run(&["drill", "compare", id]);
    assert!(code == 0 && compared.contains("time to recover"), "{compared}");

    // Without any errors allowed, the fault ends early.
    let (code, text) = user.run(&[&KILL[..], &["--recovery=1s", "--max-errors=0%"]].concat());
    assert!(code == 3 && text.contains("too many errors") && text.contains("--keep-going"), "{text}");
    wait_until("cluster b to answer again", || answering(user).contains("by b"));
}

fn refusals(user: &Playground) {
    let run = |args: &[&str]| user.run(&[&["drill", "run"][..], args].concat());
    for (args, expected_code, expected) in [
        (&["--kill", "b"][..], 2, "--service"),
        (&["--service", "shop/cart"], 2, "--kill"),
        (&["--kill", "b", "--service", "shop/car"], 1, "global services are shop/cart, shop/db"),
        (&["--kill", "x", "--service", "shop/cart"], 1, "known are a, b"),
        (&["--store-leader", "a", "--service", "shop/cart"], 6, "would stop without its leader"),
    ] {
        let (code, error) = run(args);
        assert!(code == expected_code && error.contains(expected), "{args:?}: {code} {error}");
    }
    // Cluster a has no backend while it is drained.
    user.run(&["drain", "a", "--service", "shop/cart"]);
    let (code, error) = run(&["--kill", "b", "--service", "shop/cart"]);
    assert!(code == 6 && error.contains("lose the last healthy backends of shop/cart"), "{error}");
    let (code, text) = run(&["--delay", "b=10s", "--service", "shop/cart", "--force", "--dry-run"]);
    assert!(code == 0 && text.contains("lose the last healthy backends of shop/cart"), "{text}");
    user.run(&["undrain", "a", "--service", "shop/cart"]);
    // Named by another file, these could be real clusters.
    let config = user.config();
    let named = ["--config", config.to_str().unwrap(), "--kill", "b", "--service", "shop/cart"];
    let (code, error) = run(&named);
    assert!(code == 6 && error.contains("use --yes"), "{error}");
}
