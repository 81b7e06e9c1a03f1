//! `clusterctl drill` with the clusters of `demo up`.

use std::process::Command;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;
use serde_json::Value;

use crate::journeys::{Background, Playground};

const KILL: [&str; 7] = [
    "drill",
    "run",
    "--kill",
    "b",
    "--service",
    "shop/cart",
    "--baseline=1s",
];

/// Starts a long drill, and waits for its fault.
fn start(user: &Playground, fault: &[&str]) -> Background {
    wait_until("cluster b to answer", || answering(user).contains("by b"));
    let long = [
        "drill",
        "run",
        "--service=shop/cart",
        "--baseline=1s",
        "--duration=5m",
        "--rate=50",
        "--max-errors=100%",
    ];
    let mut drill = user.start(&[&long[..], fault].concat());
    wait_until("the fault", || {
        if drill.process.try_wait().unwrap().is_some() {
            // Several short faults make a path count as lossy for a while.
            assert!(
                drill.output().contains("no call went to cluster b"),
                "{}",
                drill.output()
            );
            drill = user.start(&[&long[..], fault].concat());
        }
        drill.output().contains("fault on")
    });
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
    text.lines()
        .find(|line| line.starts_with("a/web-1"))
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn only_flows_need_hubble() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    let mut up = user.command(&[
        "demo",
        "up",
        "--until-exit",
        &std::process::id().to_string(),
    ]);
    let up = up.env("LANDBRIDGE_AGENT_HUBBLE", "false").output().unwrap();
    assert!(up.status.success(), "{up:?}");
    let drill = [&KILL[..], &["--dry-run"]].concat();
    assert_eq!(user.run(&["connect", "a", "b"]).0, 0);
    for command in [
        &["why", "a/shop/web-1", "shop/cart:80"],
        &["bpf", "services", "list", "a/a1"][..],
        &drill,
    ] {
        wait_until(&format!("clusterctl {command:?} to succeed"), || {
            let (code, text) = user.run(command);
            (code == 0).then_some(()).ok_or(text)
        });
    }
    let (code, text) = user.run(&["observe"]);
    assert!(code != 0 && text.contains("--hubble=true"), "{text}");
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

    each_fault_reaches_the_packets(&user);

    // Ctrl-C ends the fault at once.
    let mut drill = start(&user, &["--kill=b"]);
    assert!(!is_over(&user));
    let is_in_status = || user.run(&["status"]).1.contains("a drill is running");
    wait_until("status to show the drill", is_in_status);
    let id = drill.process.id().to_string();
    assert!(
        Command::new("kill")
            .args(["-INT", &id])
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(drill.process.wait().unwrap().code(), Some(130));
    assert!(is_over(&user));
    wait_until("status to show its end", || !is_in_status());

    // Others can end it, too.
    let mut drill = start(&user, &["--remove-backends=b"]);
    wait_until("cluster a to answer alone", || {
        !answering(&user).contains("by b")
    });
    assert_eq!(user.run(&["drill", "stop"]).0, 0);
    assert!(!wait_until("the drill to end", || drill.process.try_wait().unwrap()).success());
    assert!(is_over(&user));

    // If the program dies, its lease ends the fault.
    drop(start(&user, &["--kill=b"]));
    assert!(!is_over(&user));
    wait_until("the lease to end", || is_over(&user));

    // If an agent dies, its node no longer has the fault.
    let mut drill = start(&user, &["--delay=b=10ms", "--from=a/a1"]);
    user.signal("-KILL", "landbridge-agent", "a2");
    let status = wait_until("the drill to end", || drill.process.try_wait().unwrap());
    let text = drill.output();
    assert!(
        status.code() == Some(1) && text.contains("cannot renew the fault: a/a2"),
        "{text}"
    );
}

fn each_fault_reaches_the_packets(user: &Playground) {
    // The calls only open connections, so a delay is in their time once.
    let (slow, timeout, refused) = (
        ("/latency/maxMicros", 200_000),
        ("/causes/timeout", 1),
        ("/causes/refused", 1),
    );
    for (fault, (field, minimum)) in [
        (&["--delay=a:b=200ms"][..], slow),
        (&["--slow-backends=b=200ms"], slow),
        (&["--refuse-backends=b"], refused),
        (&["--loss=b=10%"], timeout),
        (&["--kill=b/b2", "--from=a"], timeout),
        (&["--cut=a:b"], timeout),
        (&["--cut=b:a", "--one-way", "--from=a"], timeout),
    ] {
        let short = [
            "--baseline=1s",
            "--duration=1s",
            "--recovery=0s",
            "--timeout=500ms",
            "--rate=100",
            "--keep-going",
        ];
        let args = [
            &[
                "drill",
                "run",
                "--service=shop/cart",
                "--max-errors=0%",
                "-o",
                "json",
            ][..],
            &short,
            fault,
        ]
        .concat();
        // A delay loses no call, not even at its end.
        let code = if field == slow.0 { 0 } else { 3 };
        // Another attempt is needed while the nodes still avoid the backends of the drill before.
        wait_until(&format!("{fault:?} to have its effect"), || {
            let output = user.command(&args).output().unwrap();
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let found = report["phases"][1].pointer(field).and_then(Value::as_u64);
            let has_effect = found >= Some(minimum) && output.status.code() == Some(code);
            has_effect
                .then_some(())
                .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
        });
    }
}

fn a_failover_is_measured(user: &Playground) {
    let short = [
        "--duration=5s",
        "--recovery=6s",
        "--http=/",
        "--max-errors=50%",
        "-o",
        "json",
    ];
    let output = user
        .command(&[&KILL[..], &short].concat())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{text}");
    for event in [
        "fault on",
        "first error: ",
        "new connections avoid cluster b",
        "fault off",
    ] {
        assert!(text.contains(event), "{event} is missing in {text}");
    }
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let millis = |name: &str| {
        report[name]
            .as_u64()
            .unwrap_or_else(|| panic!("no {name}: {text}"))
    };
    assert!(
        millis("detectMillis") > 0 && millis("recoverMillis") > 0,
        "{text}"
    );
    let [before, during, after] = &report["phases"].as_array().unwrap()[..] else {
        panic!("{report}")
    };
    assert!(
        before["errors"] == 0 && during["errors"].as_u64().unwrap() > 0,
        "{before} {during} {after}"
    );
    assert!(before["clusters"]["b"].as_u64() > Some(0), "{before}");

    // The report stays.
    let id = report["id"].as_str().unwrap();
    let folder = user.home.path().join(".local/share/landbridge/drills");
    let page = std::fs::read_to_string(folder.join(id).with_extension("html")).unwrap();
    assert!(
        page.contains("cluster b is unreachable from all other nodes"),
        "{page}"
    );
    let (_, list) = user.run(&["drill", "list"]);
    assert!(list.contains(id) && list.contains("passed"), "{list}");
    let (code, shown) = user.run(&["drill", "show"]);
    assert!(
        code == 0 && shown.contains("time to detect") && shown.contains("--kill b"),
        "{shown}"
    );
    let (code, compared) = user.run(&["drill", "compare", id]);
    assert!(
        code == 0 && compared.contains("time to recover"),
        "{compared}"
    );

    // Without any errors allowed, the fault ends early.
    wait_until("cluster b to answer again", || {
        answering(user).contains("by b")
    });
    let (code, text) = user.run(&[&KILL[..], &["--recovery=1s", "--max-errors=0%"]].concat());
    assert!(
        code == 3 && text.contains("too many errors") && text.contains("--keep-going"),
        "{text}"
    );
    wait_until("cluster b to answer again", || {
        answering(user).contains("by b")
    });
}

fn refusals(user: &Playground) {
    let run = |args: &[&str]| user.run(&[&["drill", "run"][..], args].concat());
    for (args, expected_code, expected) in [
        (&["--kill", "b"][..], 2, "--service"),
        (&["--service", "shop/cart"], 2, "--kill"),
        (
            &["--kill", "b", "--service", "shop/car"],
            1,
            "global services are shop/cart, shop/db",
        ),
        (
            &["--kill", "x", "--service", "shop/cart"],
            1,
            "known are a, b",
        ),
        (
            &["--store-leader", "a", "--service", "shop/cart"],
            1,
            "has a single member",
        ),
    ] {
        let (code, error) = run(args);
        assert!(
            code == expected_code && error.contains(expected),
            "{args:?}: {code} {error}"
        );
    }
    // Cluster a has no backend while it is drained.
    user.run(&["drain", "a", "--service", "shop/cart"]);
    let (code, error) = run(&["--kill", "b", "--service", "shop/cart"]);
    assert!(
        code == 6 && error.contains("lose the last healthy backends of shop/cart"),
        "{error}"
    );
    let (code, text) = run(&[
        "--delay",
        "b=10s",
        "--service",
        "shop/cart",
        "--force",
        "--dry-run",
    ]);
    assert!(
        code == 0 && text.contains("lose the last healthy backends of shop/cart"),
        "{text}"
    );
    user.run(&["undrain", "a", "--service", "shop/cart"]);
    // Without calls to cluster b, its loss proves nothing.
    // The drain is refused until cluster b knows that a is in service again.
    wait_until("the drain of cluster b", || {
        user.run(&["drain", "b", "--service", "shop/cart"]).0 == 0
    });
    let backends = |node| user.run(&["bpf", "services", "list", node, "shop/cart"]).1;
    wait_until("cluster b to be drained", || {
        ["a/a1", "a/a2"]
            .map(backends)
            .iter()
            .all(|text| text.contains("a/shop/") && !text.contains("b/shop/"))
    });
    let reports = user.home.path().join("nothing");
    let (code, error) = user.run(
        &[
            &KILL[..],
            &[
                "--rate=20",
                "--max-errors=100%",
                "--reports",
                reports.to_str().unwrap(),
            ],
        ]
        .concat(),
    );
    assert!(
        code == 1 && error.contains("no call went to cluster b") && !error.contains("fault on"),
        "{error}"
    );
    user.run(&["undrain", "b", "--service", "shop/cart"]);
    wait_until("cluster b to answer again", || {
        answering(user).contains("by b")
    });
    // Named by another file, these could be real clusters.
    let config = user.config();
    let named = [
        "--config",
        config.to_str().unwrap(),
        "--kill",
        "b",
        "--service",
        "shop/cart",
    ];
    let (code, error) = run(&named);
    assert!(code == 6 && error.contains("use --yes"), "{error}");
}
