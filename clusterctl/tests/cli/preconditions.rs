//! `clusterctl demo` checks the machine first: an error names what is missing, and nothing is left behind.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, traces};

use crate::{CLUSTERCTL, error_line};

/// The user ID of the account `nobody`.
const UNPRIVILEGED: u32 = 65_534;

/// Runs `demo lab` in its own mount namespace, after the shell commands `changes`.
fn up_after(changes: &str, lab: &LabName) -> Output {
    let script = format!("{changes}\nexec {CLUSTERCTL} demo lab --lab {lab}");
    Command::new("unshare")
        .args(["--mount", "sh", "-ec", &script])
        .output()
        .unwrap()
}

fn assert_nothing_left(lab: &LabName) {
    assert_eq!(traces(lab), [""; 0]);
}

#[test]
fn without_root_the_error_names_sudo() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    // The test runs a copy, because other users may have no access to the build folder.
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let copy = folder.path().join("clusterctl");
    fs::copy(CLUSTERCTL, &copy).unwrap();
    let up = || {
        error_line(
            Command::new(&copy)
                .args(["demo", "up"])
                .uid(UNPRIVILEGED)
                .output()
                .unwrap(),
        )
    };
    assert!(
        up().contains("run `cargo xtask demo up` in a clone"),
        "as after an installation"
    );
    fs::copy(
        Path::new(CLUSTERCTL).with_file_name("landbridge-demo"),
        copy.with_file_name("landbridge-demo"),
    )
    .unwrap();
    assert_eq!(
        up(),
        "error: labs need root: run the command again with sudo\n"
    );
}

#[test]
fn the_error_names_the_version_of_an_old_kernel() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = LabName::unique("kernel").unwrap();
    let output = Command::new("setarch")
        .args([
            "--uname-2.6",
            CLUSTERCTL,
            "demo",
            "lab",
            "--lab",
            lab.as_str(),
        ])
        .output();
    let error = error_line(output.unwrap());
    assert!(
        error.starts_with("error: labs need Linux 5.14 or newer, this is 2.6."),
        "{error}"
    );
    assert_nothing_left(&lab);
}

#[test]
fn without_cgroup_v2_the_error_has_the_mount_command() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = LabName::unique("cgroup").unwrap();
    let unmount = "grep ' - cgroup2 ' /proc/self/mountinfo | cut -d' ' -f5 | xargs -n1 umount -l";
    let error = error_line(up_after(unmount, &lab));
    assert!(
        error.contains("cgroup v2") && error.contains("mount -t cgroup2"),
        "{error}"
    );
    assert_nothing_left(&lab);
}

#[test]
fn a_full_disk_is_reported_and_nothing_is_left() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = LabName::unique("disk").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display();
    // The first disk has too little space. The second one has space, but no inode for a folder.
    for fill in ["size=64k", "size=2m,nr_inodes=1"] {
        let changes =
            format!("mount -t tmpfs -o {fill} none {path}; export LANDBRIDGE_LAB_DIR={path}");
        let error = error_line(up_after(&changes, &lab));
        assert!(
            error.starts_with(&format!("error: no space left on the disk of {path}")),
            "{error}"
        );
        assert!(error.contains("LANDBRIDGE_LAB_DIR"), "{error}");
        assert_nothing_left(&lab);
        assert!(fs::read_dir(folder.path()).unwrap().next().is_none());
    }
}

#[test]
fn a_foreign_folder_is_neither_used_nor_removed() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = LabName::unique("foreign").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(lab.as_str()).join("file");
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&file, "precious").unwrap();
    let run = |args: &[&str]| {
        let lab = ["--lab", lab.as_str()];
        let named = if args == ["demo", "clean"] {
            &lab[..0]
        } else {
            &lab[..]
        };
        Command::new(CLUSTERCTL)
            .args(args)
            .args(named)
            .env("LANDBRIDGE_LAB_DIR", folder.path())
            .output()
            .unwrap()
    };
    assert!(error_line(run(&["demo", "lab"])).contains("belongs to no lab"));
    assert!(error_line(run(&["demo", "down"])).contains("no lab is named"));
    assert!(run(&["demo", "clean"]).status.success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
    assert_nothing_left(&lab);
}

/// The signal arrives before, while or after the lab is built. Then the lab is complete or gone.
#[test]
fn ctrl_c_during_the_start_leaves_a_complete_lab_or_none() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    for milliseconds in (0..300).step_by(20) {
        let lab = LabName::unique("halfway").unwrap();
        let mut up = Command::new(CLUSTERCTL);
        up.args(["demo", "lab", "--lab", lab.as_str(), "--nodes", "4"])
            .stdout(Stdio::null());
        let mut up = up.spawn().unwrap();
        // A fixed delay on purpose: the signals should hit all phases of the start.
        std::thread::sleep(std::time::Duration::from_millis(milliseconds));
        let sent = Command::new("kill")
            .args(["-INT", &up.id().to_string()])
            .status()
            .unwrap()
            .success();
        let status = up.wait().unwrap();
        assert!(
            !sent || status.success() || status.signal() == Some(2),
            "{status} after {milliseconds} ms"
        );
        let down = Command::new(CLUSTERCTL)
            .args(["demo", "down", "--lab", lab.as_str()])
            .output()
            .unwrap();
        if !down.status.success() {
            assert!(
                error_line(down).contains("no lab is named"),
                "after {milliseconds} ms"
            );
            assert!(!status.success(), "after {milliseconds} ms");
        }
        assert_nothing_left(&lab);
    }
}

#[test]
fn an_invalid_manifest_is_reported_with_its_position_before_the_tour_starts() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    for cluster in ["a", "b"] {
        fs::create_dir(folder.path().join(cluster)).unwrap();
        fs::write(
            folder.path().join(cluster).join("web.yaml"),
            "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  namespace: shop\nspec:\n  ports:\n    - port: \
             eighty\n",
        )
        .unwrap();
    }
    let tour = Command::new(CLUSTERCTL)
        .args(["demo", "run", "--manifests"])
        .arg(folder.path())
        .output()
        .unwrap();
    let error = String::from_utf8(tour.stderr).unwrap();
    assert!(
        tour.status.code() == Some(1) && error.contains("web.yaml:8:13"),
        "{error}"
    );
    assert_eq!(tour.stdout, b"", "nothing has started");
}

#[test]
fn ctrl_c_removes_the_lab_in_every_phase_of_the_tour() {
    const STARTING: &str = "every node and pod is a network namespace";
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    for phase in [STARTING, "Certificates", "Cluster b fails"]
        .into_iter()
        .take(landbridge_lab::by_size(2, 3))
    {
        let mut tour = Command::new(CLUSTERCTL);
        tour.args(["demo", "run"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut tour = tour.spawn().unwrap();
        let lab: LabName = format!("tour-{}-0", tour.id()).parse().unwrap();
        let mut lines = BufReader::new(tour.stdout.take().unwrap()).lines();
        assert!(
            lines.any(|line| line.unwrap().contains(phase)),
            "{phase}: {tour:?}"
        );
        assert!(
            phase == STARTING || !traces(&lab).is_empty(),
            "{phase}: there should be a lab to remove"
        );
        assert!(
            Command::new("kill")
                .args(["-INT", &tour.id().to_string()])
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(tour.wait().unwrap().signal(), Some(2), "{phase}");
        // Not earlier: a closed pipe ends the tour as well.
        drop(lines);
        assert_nothing_left(&lab);
        let pattern = format!("/{lab}/");
        let programs = Command::new("pgrep")
            .args(["-af", &pattern])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8(programs.stdout).unwrap(), "", "{phase}");
    }
}
