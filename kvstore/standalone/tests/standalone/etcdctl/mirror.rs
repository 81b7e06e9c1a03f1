//! `etcdctl make-mirror` between `landbridge-kvstore` and etcd in both directions, which is the way to
//! migrate.

use landbridge_lab::{requirement, wait_until};

use super::command::{Etcdctl, Line};
use super::stores::{Program, Stores};
use super::{newer_etcdctl, system_etcdctl};
use crate::program::Running;

#[test]
fn system_etcdctl_mirrors_in_both_directions() {
    if let Some(etcdctl) = system_etcdctl() {
        mirror_in_both_directions(&etcdctl);
    }
}

#[test]
fn newer_etcdctl_mirrors_in_both_directions() {
    if let Some(etcdctl) = newer_etcdctl() {
        mirror_in_both_directions(&etcdctl);
    }
}

fn mirror_in_both_directions(etcdctl: &Etcdctl) {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Program::Etcd(requirement::etcd().unwrap());
    let [landbridge, etcd] =
        [&Program::Landbridge, &etcd].map(|program| Stores::start(program, 1, dir.path(), &[]));
    for (number, (from, to)) in [(&landbridge, &etcd), (&etcd, &landbridge)]
        .into_iter()
        .enumerate()
    {
        let [from, to] = [from, to].map(Stores::endpoints);
        let run = |url: &str, line: &str| etcdctl.run(url, &Line::parse(line));
        // More keys than a page of the mirror.
        let many: Vec<String> = (0..120)
            .map(|key| format!("put m{number}/many/{key:03} v|"))
            .collect();
        let many = many.concat();
        run(&from, &format!("txn < |{many}||"));
        run(&from, &format!("put m{number}/before 1"));
        run(&from, "put other 1");
        let mut mirror = etcdctl.command(&from);
        mirror.args(["make-mirror", "--prefix", &format!("m{number}/")]);
        let mut mirror = Running(
            mirror
                .args(["--dest-prefix", &format!("copy{number}/"), &to])
                .spawn()
                .unwrap(),
        );
        let copy = || run(&to, &format!("get copy{number}/ --prefix"));
        let wait_for_copy = |holds: &dyn Fn(&str) -> bool| {
            wait_until("the copy to follow", || {
                Some(copy()).filter(|copy| holds(copy)).ok_or_else(copy)
            });
        };
        let (before, after) = (
            format!("copy{number}/before\n1\n"),
            format!("copy{number}/after\n2\n"),
        );
        wait_for_copy(&|copy| copy.contains(&before));
        run(&from, &format!("put m{number}/after 2"));
        wait_for_copy(&|copy| copy.contains(&after));
        run(&from, &format!("del m{number}/before"));
        wait_for_copy(&|copy| !copy.contains(&before) && copy.contains(&after));
        mirror.terminate();
        let expected = run(&from, &format!("get m{number}/ --prefix"));
        assert_eq!(
            copy(),
            expected.replace(&format!("m{number}/"), &format!("copy{number}/"))
        );
        assert!(expected.contains("/many/119"), "{expected}");
    }
    landbridge.stop();
    etcd.stop();
}
