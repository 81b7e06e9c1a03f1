//! The mesh as a file.

use landbridge_demo::{Fleet, Mesh};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, wait_until};
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn apply_makes_the_connections_what_the_file_says() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let fleet = Fleet::start(LabName::unique("apply").unwrap(), 3).unwrap();
    let expect = |command: &str, file: &str, code: i32, text: &str| {
        let found = fleet.clusterctl(command, file).unwrap();
        assert!(
            found.0 == code && found.1.contains(text),
            "{command}: {found:?}"
        );
    };
    let peers = |names: &str| expect("peers -o name", "", 0, &names.replace(' ', "\n"));
    let (check, apply) = ("apply -f - --dry-run", "apply -f -");
    let star = "{clusters: [a, b, c], connections: [{hub: a, spokes: [b]}, {between: [a, c], encryption: off, shareFlows: true}]}";
    expect(
        check,
        star,
        3,
        "+ a - b\n+ a - c: encryption off, shareFlows true\nnothing was changed",
    );
    expect("connect a b c", "", 0, "connected b and c");
    peers("a/b a/c b/a b/c c/a c/b");
    expect(
        apply,
        "{clusters: [a, b, 'unix:///nowhere'], connections: []}",
        1,
        "nothing was changed",
    );
    expect(
        check,
        "clusters: [a, b, c]",
        0,
        "3 clusters, 3 connected pairs",
    );

    expect(
        &format!("{check} -o json"),
        star,
        3,
        r#""action": "disconnect""#,
    );
    expect(
        apply,
        star,
        0,
        "~ a - c: encryption off, shareFlows true\n- b - c\n",
    );
    peers("a/b a/c b/a c/a");
    expect(check, star, 0, "matches the file");
}

mod full {
    use super::*;

    #[test]
    fn repeating_an_interrupted_command_keeps_the_encryption() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mesh = Mesh::start(LabName::unique("repeat").unwrap(), None).unwrap();
        let (node, peer) = (mesh.lab.host("b2").unwrap(), |cluster| {
            mesh.status(cluster).unwrap()["peers"][0].clone()
        });
        let pid = |pid: u32| Pid::from_raw(pid.try_into().unwrap()).unwrap();
        // The command waits for this agent.
        let agent = pid(node.find_process("landbridge-agent").unwrap());
        for (signal, is_undone) in [(Signal::TERM, true), (Signal::KILL, false)] {
            kill_process(agent, Signal::STOP).unwrap();
            let mut command = mesh
                .clusterctl(&["connect", "a", "b", "--timeout=10m"])
                .unwrap()
                .spawn()
                .unwrap();
            wait_until("both clusters to have a peer", || {
                ["a", "b"].iter().all(|cluster| peer(cluster).is_object())
            });
            kill_process(pid(command.id()), signal).unwrap();
            assert!(!command.wait().unwrap().success());
            kill_process(agent, Signal::CONT).unwrap();
            wait_until("the state after the signal", || {
                peer("a").is_null() == is_undone
            });
            wait_until("the agent to report", || {
                mesh.status("b").unwrap()["nodes"][1]["reporting"] == true
            });
        }
        assert_eq!(peer("a")["confirmed"], false);
        assert!(
            mesh.clusterctl(&["connect", "a", "b", "--timeout=2m"])
                .unwrap()
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(
            ["a", "b"].map(|cluster| peer(cluster)["encryption"].clone()),
            ["on", "on"]
        );
    }
}
