//! `etcdctl check perf`: a minute of writes at a fixed rate. The test does not check how fast they are.

use std::thread;

use landbridge_lab::requirement::{self, Requirement, met};

use super::command::{Etcdctl, Line};
use super::stores::{Program, Stores};

mod full {
    use super::*;

    #[test]
    fn check_perf_succeeds_and_deletes_its_keys() {
        let mut versions = Vec::new();
        if met(&[Requirement::Etcd]) {
            versions.push(Etcdctl("etcdctl".into()));
        }
        versions.extend(requirement::newer_etcdctl().map(Etcdctl));
        if versions.is_empty() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let stores = Stores::start(&Program::Landbridge, 1, dir.path(), &[]);
        let url = stores.endpoints();
        thread::scope(|scope| {
            for (number, etcdctl) in versions.iter().enumerate() {
                let url = &url;
                scope.spawn(move || {
                    // Only one of them compacts, because the second compaction to a revision fails.
                    let maintenance = if number == 0 {
                        "--auto-compact --auto-defrag"
                    } else {
                        ""
                    };
                    let line = format!("check perf --load=s --prefix=/perf{number}/ {maintenance}");
                    let output = etcdctl.run_within_minutes(url, &Line::parse(&line));
                    if number == 0 {
                        assert!(
                            output.contains("Compacted with revision")
                                && output.contains("Defragmented"),
                            "{output}"
                        );
                    }
                    for part in ["Throughput", "Slowest request", "Stddev"] {
                        assert!(output.contains(part), "{output}");
                    }
                    assert!(!output.contains("too many errors"), "{output}");
                });
            }
        });
        let left = versions[0].run(&url, &Line::parse("get \"\" --from-key --keys-only"));
        assert_eq!(left, "code Some(0)");
        stores.stop();
    }
}
