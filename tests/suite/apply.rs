//! The mesh as a file.

use landbridge_demo::Fleet;
use landbridge_lab::LabName;
use landbridge_lab::requirement::{Requirement, met};

#[test]
fn apply_makes_the_connections_what_the_file_says() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let fleet = Fleet::start(LabName::unique("apply").unwrap(), 3).unwrap();
    let expect = |command: &str, file: &str, code: i32, text: &str| {
        let found = fleet.clusterctl(command, file).unwrap();
        assert!(found.0 == code && found.1.contains(text), "{command}: {found:?}");
    };
    let peers = |names: &str| expect("peers -o name", "", 0, &names.replace(' ', "\n"));
    let (check, apply) = ("apply -f - --dry-run", "apply -f -");
    let star = "{clusters: [a, b, c], connections: [{hub: a, spokes: [b]}, {between: [a, c], encryption: off, shareFlows: true}]}";
    expect(check, star, 3, "+ a - b\n+ a - c: encryption off, shareFlows true\nnothing was changed");
    expect("connect a b c", "", 0, "connected b and c");
    peers("a/b a/c b/a b/c c/a c/b");
    expect(apply, "{clusters: [a, b, 'unix:///nowhere'], connections: []}", 1, "nothing was changed");
    expect(check, "clusters: [a, b, c]", 0, "3 clusters, 3 connected pairs");

    expect(&format!("{check} -o json"), star, 3, r#""action": "disconnect""#);
    expect(apply, star, 0, "~ a - c: encryption off, shareFlows true\n- b - c\n");
    peers("a/b a/c b/a c/a");
    expect(check, star, 0, "as in the file");
}
