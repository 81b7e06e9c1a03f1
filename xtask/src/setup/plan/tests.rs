use std::collections::BTreeSet;

use super::*;
use crate::setup::{HUBBLE, LINUX_6_1, PROMETHEUS, facts::KernelRustc};

const LINKER_PACKAGES: [&str; 3] = ["llvm-22-dev", "libzstd-dev", "zlib1g-dev"];

const NO_EXTRAS: &[Extra] = &[];
const GO_EXTRAS: &[Extra] = &[
    Extra::Kubernetes,
    Extra::Programs(&HUBBLE),
    Extra::Programs(&PROMETHEUS),
];
const ALL_EXTRAS: &[Extra] = &[
    Extra::Tests,
    Extra::Guest(LINUX_6_1),
    Extra::Browser,
    Extra::Kubernetes,
    Extra::KubernetesTests,
    Extra::Programs(&HUBBLE),
];

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn offering(offered: &[&str]) -> Offered {
    Offered::Known(names(offered).into_iter().collect())
}

fn everything_but(missing: &[&str]) -> Offered {
    Offered::Known(
        packages::all(ALL_EXTRAS)
            .into_iter()
            .filter(|name| !missing.contains(&name.as_str()))
            .collect(),
    )
}

fn mirror() -> Mirror {
    Mirror {
        uri: "http://mirror.example/debian".into(),
        signed_by: None,
    }
}

/// A new, minimal Debian 12, with root.
fn fresh_debian() -> Facts {
    Facts {
        distro: Distro::Debian {
            codename: "bookworm".into(),
        },
        is_root: true,
        installed: BTreeSet::new(),
        offered: Offered::Unknown,
        commands: BTreeSet::new(),
        rustc: None,
        has_rustup: false,
        has_bpf_linker: false,
        etcds: BTreeSet::new(),
        etcdctls: BTreeSet::new(),
        present: Vec::new(),
        go: Some("/usr/local/go/bin/go".into()),
        mirror: Some(mirror()),
        disks: Vec::new(),
    }
}

/// The facts after all steps of a plan.
fn after(mut facts: Facts, plan: &Plan) -> Facts {
    for step in &plan.steps {
        match step {
            Step::RefreshPackageLists => facts.offered = everything_but(&[]),
            Step::InstallPackages(names) => {
                facts.installed.extend(names.iter().cloned());
                if names.iter().any(|name| name == "rustc-web") {
                    facts.rustc = Some(KernelRustc {
                        llvm_major: Some(22),
                    });
                }
            }
            Step::InstallRustNightly => {
                facts.rustc = Some(KernelRustc {
                    llvm_major: Some(22),
                });
            }
            Step::InstallBpfLinker { .. } => facts.has_bpf_linker = true,
            Step::InstallLayer7 => facts.present.push(Extra::Layer7),
            Step::InstallCargoFuzz => facts.present.push(Extra::Fuzzer),
            Step::InstallNextest => facts.present.push(Extra::Tests),
            Step::InstallStandardLibrary(architecture) => {
                facts.present.push(Extra::CrossCompiler(*architecture));
            }
            Step::UnpackLinux(linux, _) => facts.present.push(Extra::Guest(*linux)),
            Step::BuildKubernetes { .. } => facts.present.push(Extra::Kubernetes),
            Step::BuildKubernetesTests { .. } => facts.present.push(Extra::KubernetesTests),
            Step::BuildPrograms { of, .. } => facts.present.push(Extra::Programs(of)),
            Step::UnpackTestRegistry => facts.present.push(Extra::TestRegistry),
            Step::UnpackPostgres => facts.present.push(Extra::Postgres),
            Step::UnpackResolvers => facts.present.push(Extra::Resolvers),
            Step::UnpackRouters => facts.present.push(Extra::Routers),
            Step::UnpackEtcd => drop(facts.etcds.insert(EtcdVersion(3, 4, 23))),
            Step::UnpackNewerEtcd(_) => {
                facts.etcds.insert(EtcdVersion(3, 5, 16));
                facts.etcdctls.insert(EtcdVersion(3, 5, 16));
            }
        }
    }
    facts
}

#[test]
fn a_new_debian_gets_everything_in_order() {
    let plan = plan(&fresh_debian(), NO_EXTRAS);
    let [refresh, Step::InstallPackages(installed), linker, etcd] = plan.steps.as_slice() else {
        panic!("{:?}", plan.steps)
    };
    assert_eq!(*refresh, Step::RefreshPackageLists);
    let wanted = packages::RUST
        .iter()
        .chain(&LINKER_PACKAGES)
        .chain(&packages::BUILD)
        .chain(&packages::TEST);
    assert_eq!(
        *installed,
        wanted.map(|name| (*name).to_owned()).collect::<Vec<_>>()
    );
    assert_eq!(
        (linker, etcd),
        (
            &Step::InstallBpfLinker { llvm_major: 22 },
            &Step::UnpackNewerEtcd(mirror())
        )
    );
    assert_eq!((plan.by_hand, plan.notes), (Vec::new(), Vec::new()));
}

#[test]
fn a_second_run_has_nothing_to_do() {
    for extras in [NO_EXTRAS, ALL_EXTRAS] {
        let fresh = fresh_debian();
        let done = after(fresh.clone(), &plan(&fresh, extras));
        assert_eq!(plan(&done, extras), Plan::default());
        // A new process does not know the package lists.
        assert!(
            plan(
                &Facts {
                    offered: Offered::Unknown,
                    ..done
                },
                extras
            )
            .is_empty()
        );
    }
}

#[test]
fn etcd_server_is_never_installed() {
    let mut facts = fresh_debian();
    for offered in [Offered::Unknown, everything_but(&[])] {
        facts.offered = offered;
        for step in plan(&facts, ALL_EXTRAS).steps {
            assert!(
                !matches!(step, Step::InstallPackages(names) if names.contains(&"etcd-server".to_owned()))
            );
        }
    }
}

#[test]
fn a_rustc_with_sources_is_enough() {
    let facts = Facts {
        rustc: Some(KernelRustc {
            llvm_major: Some(22),
        }),
        has_rustup: true,
        ..fresh_debian()
    };
    let steps = plan(&facts, NO_EXTRAS).steps;
    assert!(!steps.contains(&Step::InstallRustNightly));
    let installs_rust = |step: &Step| matches!(step, Step::InstallPackages(names) if names.contains(&"rustc-web".into()));
    assert!(!steps.iter().any(installs_rust), "{steps:?}");
}

#[test]
fn a_bpf_linker_on_the_path_needs_no_llvm() {
    let facts = Facts {
        has_bpf_linker: true,
        ..fresh_debian()
    };
    let text = plan(&facts, NO_EXTRAS)
        .steps
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n");
    assert!(
        !text.contains("llvm") && !text.contains("bpf-linker"),
        "{text}"
    );
}

#[test]
fn ubuntu_with_rustup_gets_a_nightly_and_the_newest_llvm_that_fits() {
    let facts = Facts {
        distro: Distro::DebianLike {
            name: "Ubuntu 26.04".into(),
        },
        has_rustup: true,
        offered: everything_but(&["rustc-web", "cargo-web", "rust-web-src", "llvm-23-dev"]),
        ..fresh_debian()
    };
    let plan = plan(&facts, NO_EXTRAS);
    let [
        Step::InstallPackages(installed),
        rust,
        linker,
        Step::UnpackEtcd,
    ] = plan.steps.as_slice()
    else {
        panic!("{:?}", plan.steps)
    };
    assert_eq!(
        (rust, linker),
        (
            &Step::InstallRustNightly,
            &Step::InstallBpfLinker { llvm_major: 22 }
        )
    );
    assert!(
        installed.contains(&"llvm-22-dev".to_owned())
            && !installed.contains(&"rustc-web".to_owned())
    );
}

#[test]
fn debians_compiler_replaces_one_whose_llvm_is_too_new() {
    let facts = Facts {
        rustc: Some(KernelRustc {
            llvm_major: Some(23),
        }),
        offered: everything_but(&["llvm-23-dev"]),
        ..fresh_debian()
    };

    let plan = plan(&facts, NO_EXTRAS);

    assert_eq!(plan.by_hand, Vec::<String>::new());
    let [Step::InstallPackages(installed), linker, ..] = plan.steps.as_slice() else {
        panic!("{:?}", plan.steps)
    };
    assert!(installed.contains(&"rustc-web".to_owned()));
    assert_eq!(linker, &Step::InstallBpfLinker { llvm_major: 22 });
}

#[test]
fn the_linkers_llvm_is_never_older_than_rustcs() {
    let with_rustc = |llvm_major| Facts {
        rustc: Some(KernelRustc { llvm_major }),
        ..fresh_debian()
    };
    let chosen = |facts: &Facts| choose_llvm(facts, facts.rustc.as_ref().unwrap().llvm_major);
    assert_eq!(
        chosen(&Facts {
            offered: everything_but(&[]),
            ..with_rustc(Some(21))
        }),
        Some(21)
    );
    assert_eq!(
        chosen(&Facts {
            offered: offering(&["llvm-21-dev", "llvm-23-dev"]),
            ..with_rustc(Some(22))
        }),
        Some(23)
    );
    assert_eq!(
        chosen(&Facts {
            offered: offering(&["llvm-21-dev"]),
            ..with_rustc(Some(22))
        }),
        None
    );
    assert_eq!(
        chosen(&Facts {
            offered: everything_but(&[]),
            ..with_rustc(None)
        }),
        Some(23)
    );
    let installed = BTreeSet::from(["llvm-22-dev".to_owned()]);
    assert_eq!(
        chosen(&Facts {
            offered: offering(&[]),
            installed,
            ..with_rustc(Some(22))
        }),
        Some(22)
    );
}

#[test]
fn without_any_toolchain_there_is_one_error_with_the_next_step() {
    let ubuntu = Facts {
        distro: Distro::DebianLike {
            name: "Ubuntu 22.04".into(),
        },
        offered: everything_but(&["rustc-web", "cargo-web", "rust-web-src"]),
        ..fresh_debian()
    };
    let by_hand = plan(&ubuntu, NO_EXTRAS).by_hand;
    assert!(
        matches!(by_hand.as_slice(), [only] if only.contains("install rustup")),
        "{by_hand:?}"
    );

    let old_llvm = Facts {
        rustc: Some(KernelRustc {
            llvm_major: Some(22),
        }),
        offered: offering(&["gcc"]),
        ..ubuntu
    };
    let by_hand = plan(&old_llvm, NO_EXTRAS).by_hand;
    assert!(
        matches!(by_hand.as_slice(), [only] if only.contains("not older than rustc's 22")),
        "{by_hand:?}"
    );
}

#[test]
fn without_root_the_command_is_printed_and_the_rest_is_done() {
    let mut facts = Facts {
        is_root: false,
        offered: everything_but(&[]),
        ..fresh_debian()
    };
    facts.installed = packages::all(ALL_EXTRAS)
        .into_iter()
        .filter(|name| name != "tcpdump")
        .collect();
    facts.rustc = Some(KernelRustc {
        llvm_major: Some(22),
    });
    let plan = plan(&facts, NO_EXTRAS);
    assert_eq!(
        plan.steps,
        [
            Step::InstallBpfLinker { llvm_major: 22 },
            Step::UnpackNewerEtcd(mirror())
        ]
    );
    let command = "`sudo apt-get install -y --no-install-recommends tcpdump`";
    assert!(
        matches!(plan.by_hand.as_slice(), [only] if only.contains(command)),
        "{:?}",
        plan.by_hand
    );
}

#[test]
fn without_root_tools_with_missing_packages_are_not_built() {
    let facts = Facts {
        is_root: false,
        offered: everything_but(&[]),
        ..fresh_debian()
    };
    let plan = plan(&facts, NO_EXTRAS);
    assert_eq!(plan.steps, [Step::UnpackNewerEtcd(mirror())]);
    assert!(plan.by_hand[0].contains("rustc-web") && plan.by_hand[0].contains("llvm-22-dev"));
}

#[test]
fn without_package_lists_the_printed_command_updates_them_first() {
    let facts = Facts {
        is_root: false,
        rustc: Some(KernelRustc {
            llvm_major: Some(22),
        }),
        has_bpf_linker: true,
        mirror: None,
        ..fresh_debian()
    };
    assert_eq!(plan(&facts, NO_EXTRAS).steps, []);
    let by_hand = plan(&facts, NO_EXTRAS).by_hand;
    let command = "`sudo apt-get update && sudo apt-get install -y --no-install-recommends gcc";
    assert!(
        matches!(by_hand.as_slice(), [only] if only.contains(command)),
        "{by_hand:?}"
    );
}

#[test]
fn on_other_distributions_the_error_lists_missing_things() {
    let mut facts = Facts {
        distro: Distro::Other {
            name: "Fedora Linux 43".into(),
        },
        commands: BTreeSet::from(["cc".to_owned(), "ip".to_owned(), "ping".to_owned()]),
        ..fresh_debian()
    };
    let plan_before = plan(&facts, NO_EXTRAS);
    assert_eq!(plan_before.steps, []);
    let [text] = plan_before.by_hand.as_slice() else {
        panic!("{:?}", plan_before.by_hand)
    };
    for part in [
        "Fedora Linux 43",
        "`tcpdump`",
        "`etcdctl`",
        "rust-src",
        "bpf-linker@0.13.0",
    ] {
        assert!(text.contains(part), "{part} is not in: {text}");
    }
    assert!(!text.contains("`cc`"), "{text}");

    facts.commands = packages::COMMANDS.map(str::to_owned).into();
    facts.rustc = Some(KernelRustc { llvm_major: None });
    facts.has_bpf_linker = true;
    assert!(plan(&facts, NO_EXTRAS).is_empty());
}

#[test]
fn tests_add_packet_filters_and_nextest_but_no_go_build() {
    let text = |extras| {
        plan(&fresh_debian(), extras)
            .steps
            .iter()
            .map(|step| format!("{step}\n"))
            .collect::<Vec<_>>()
            .concat()
    };
    let (build, tests) = (
        text(NO_EXTRAS),
        text(&[Extra::Tests, Extra::Guest(LINUX_6_1)]),
    );
    for part in [
        "iptables",
        "nftables",
        "qemu-system-x86",
        "cargo-nextest",
        "Linux 6.1",
    ] {
        assert!(
            tests.contains(part) && !build.contains(part),
            "{part}: {tests}"
        );
    }
    assert!(!tests.contains("go build"), "{tests}");
}

#[test]
fn the_plan_says_whether_the_build_can_succeed() {
    let user = Facts {
        is_root: false,
        offered: everything_but(&[]),
        ..fresh_debian()
    };
    let without = |missing: &str| Facts {
        installed: packages::all(ALL_EXTRAS)
            .into_iter()
            .filter(|name| name != missing)
            .collect(),
        rustc: Some(KernelRustc {
            llvm_major: Some(22),
        }),
        ..user.clone()
    };
    let fedora = Facts {
        distro: Distro::Other {
            name: "Fedora".into(),
        },
        ..fresh_debian()
    };
    let lacks = |facts: &Facts| plan(facts, ALL_EXTRAS).lacks_build_tools;
    assert!(lacks(&user) && lacks(&without("protobuf-compiler")) && lacks(&without("libzstd-dev")));
    assert!(lacks(&fedora));
    assert!(!lacks(&fresh_debian()) && !lacks(&without("tcpdump")) && !lacks(&without("npm")));
}

#[test]
fn programs_of_other_projects_are_built_if_there_is_go() {
    let extras = GO_EXTRAS;
    let go = PathBuf::from("/usr/local/go/bin/go");
    let with_go = plan(&fresh_debian(), extras);
    let built = [
        Step::BuildKubernetes { go: go.clone() },
        Step::BuildPrograms {
            of: &HUBBLE,
            go: go.clone(),
        },
        Step::BuildPrograms {
            of: &PROMETHEUS,
            go,
        },
    ];
    assert!(with_go.steps.ends_with(&built), "{:?}", with_go.steps);
    assert!(
        with_go.steps[1].to_string().contains("busybox-static runc"),
        "{:?}",
        with_go.steps[1]
    );

    let facts = Facts {
        go: None,
        ..fresh_debian()
    };
    let without_go = plan(&facts, extras);
    let builds = |step: &Step| {
        matches!(
            step,
            Step::BuildKubernetes { .. } | Step::BuildPrograms { .. }
        )
    };
    assert!(!without_go.steps.iter().any(builds));
    assert!(
        matches!(&without_go.notes[..], [note] if note.contains("go.dev/dl")),
        "{:?}",
        without_go.notes
    );
}

#[test]
fn an_old_etcd_is_replaced_by_a_newer_one() {
    let unpacks = |facts: &Facts| -> Vec<Step> {
        let is_etcd = |step: &Step| matches!(step, Step::UnpackEtcd | Step::UnpackNewerEtcd(_));
        plan(facts, NO_EXTRAS)
            .steps
            .into_iter()
            .filter(is_etcd)
            .collect()
    };
    let newer = [Step::UnpackNewerEtcd(mirror())];
    let mut facts = fresh_debian();
    assert_eq!(unpacks(&facts), newer);
    facts.etcds = BTreeSet::from([EtcdVersion(3, 4, 23)]);
    assert_eq!(unpacks(&facts), newer);
    // An earlier version of setup did not unpack etcdctl.
    facts.etcds.insert(EtcdVersion(3, 5, 16));
    assert_eq!(unpacks(&facts), newer);
    facts.etcdctls.insert(EtcdVersion(3, 5, 16));
    assert_eq!(unpacks(&facts), []);
    assert_eq!(
        unpacks(&Facts {
            mirror: None,
            ..fresh_debian()
        }),
        [Step::UnpackEtcd]
    );
}

#[test]
fn ubuntu_uses_its_own_etcd_with_a_note() {
    let facts = Facts {
        distro: Distro::DebianLike {
            name: "Ubuntu 24.04".into(),
        },
        ..fresh_debian()
    };
    let plan = plan(&facts, NO_EXTRAS);
    assert!(plan.steps.contains(&Step::UnpackEtcd));
    assert!(
        !plan
            .steps
            .iter()
            .any(|step| matches!(step, Step::UnpackNewerEtcd(_)))
    );
    assert!(
        plan.notes.iter().any(|note| note.contains("Ubuntu 24.04")),
        "{:?}",
        plan.notes
    );
}

#[test]
fn the_required_space_depends_on_the_steps() {
    let total = |plan: &Plan| plan.needs().iter().map(|need| need.megabytes).sum::<u64>();
    assert_eq!(total(&Plan::default()), 0);
    let small = Plan {
        steps: vec![Step::InstallPackages(names(&["tcpdump"]))],
        ..Plan::default()
    };
    let large = Plan {
        steps: vec![Step::InstallPackages(names(&["llvm-22-dev"]))],
        ..Plan::default()
    };
    assert!(total(&small) < total(&large));
    assert!(small.needs().iter().any(|need| need.place == Place::Target));
}
