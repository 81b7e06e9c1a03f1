//! Readers, and the log of changes.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use crate::connect::Clusters;

#[test]
fn a_reader_changes_nothing_and_the_log_has_each_change_with_its_caller() {
    let clusters = Clusters::new().start("a", 1, "10.1.0.0/16");
    let reader = clusters.admin_socket("a-reader");
    assert_eq!(
        fs::metadata(&reader).unwrap().permissions().mode() & 0o777,
        0o660
    );
    clusters.add_context("reading", "a-reader");
    for command in ["nodes", "peers", "services"] {
        let output = clusters.clusterctl(&[command, "reading"]);
        assert!(output.status.success(), "{command}: {output:?}");
    }
    for change in [
        &["invite", "--cluster", "reading"][..],
        &["prune", "reading"],
    ] {
        let error = clusters.fail(change);
        assert!(error.contains("you may only read"), "{change:?}: {error}");
    }
    assert!(
        !clusters.log("a").contains("change requested"),
        "{}",
        clusters.log("a")
    );

    let output = clusters.clusterctl(&["invite", "--cluster", "a", "--for", "lyon"]);
    let (token, log) = (String::from_utf8(output.stdout).unwrap(), clusters.log("a"));
    let line = log
        .lines()
        .find(|line| line.contains("change requested"))
        .unwrap_or_else(|| panic!("{log}"));
    let caller = format!("uid {}, pid ", fs::metadata(&reader).unwrap().uid());
    assert!(
        [&caller, "clusterctl/", "Invites/Create", "lyon"]
            .iter()
            .all(|part| line.contains(part)),
        "{line}"
    );
    assert!(
        log.contains("refused a change by a reader") && !log.contains(token.trim()),
        "{log}"
    );
}
