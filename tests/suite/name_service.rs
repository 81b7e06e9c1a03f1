//! The programs never load the host's NSS modules, which a statically linked release cannot use.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Stdio};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Programs, wait_until};
use serde_json::json;

const RELEASED_PROGRAMS: [&str; 7] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-cni",
    "landbridge-kvstore",
    "landbridge-proxy",
    "landbridge-wireguard",
];

/// The name prefixes of the glibc functions that use NSS, with the database that they read.
const LOOKUPS: [(&str, &str); 10] = [
    ("getaddrinfo", "hosts"),
    ("getnameinfo", "hosts"),
    ("gethostby", "hosts"),
    ("getpw", "passwd"),
    ("getgr", "group"),
    ("initgroups", "initgroups"),
    ("getnetby", "networks"),
    ("getprotoby", "protocols"),
    ("getservby", "services"),
    ("getspnam", "shadow"),
];

/// The databases that `name_service::use_built_in_sources` configures.
const CONFIGURED_DATABASES: [&str; 2] = ["hosts", "passwd"];

/// Returns the names of the functions that a program imports from shared libraries.
fn imports_of(program: &str) -> Vec<String> {
    let output = Command::new("nm")
        .args(["--dynamic", "--undefined-only", "--format=just-symbols"])
        .arg(Programs::beside_this().unwrap().folder().join(program))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let symbols = String::from_utf8(output.stdout).unwrap();
    symbols.lines().map(str::to_owned).collect()
}

#[test]
fn every_program_that_looks_up_names_configures_their_sources() {
    let mut lookups_found = 0;

    for program in RELEASED_PROGRAMS {
        let imports = imports_of(program);
        let is_imported = |prefix: &str| imports.iter().any(|name| name.starts_with(prefix));

        for (function, database) in LOOKUPS {
            if !is_imported(function) {
                continue;
            }
            lookups_found += 1;

            assert!(
                is_imported("__nss_configure_lookup"),
                "{program} uses {function}, so its `main` must call `use_built_in_sources`"
            );
            assert!(
                CONFIGURED_DATABASES.contains(&database),
                "{program} uses {function}, so `use_built_in_sources` must configure `{database}`"
            );
        }
    }

    assert!(lookups_found > 0);
}

#[test]
fn clusterctl_resolves_the_kubernetes_api_without_the_sources_of_the_host() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }

    let api_server = TcpListener::bind("127.0.0.1:0").unwrap();
    api_server.set_nonblocking(true).unwrap();
    let port = api_server.local_addr().unwrap().port();

    let kubeconfig = json!({
        "clusters": [{"name": "paris", "cluster": {"server": format!("http://paris.test:{port}")}}],
        "contexts": [{"name": "paris", "context": {"cluster": "paris"}}],
        "current-context": "paris",
    });
    let folder = tempfile::tempdir().unwrap();
    for (file, content) in [
        ("kubeconfig", kubeconfig.to_string().as_str()),
        ("hosts", "127.0.0.1 paris.test\n"),
        // A program that follows this line cannot resolve any name.
        ("nsswitch.conf", "hosts: absent\n"),
    ] {
        fs::write(folder.path().join(file), content).unwrap();
    }

    let script = r#"mount --bind hosts /etc/hosts
                    mount --bind nsswitch.conf /etc/nsswitch.conf
                    exec "$0" status --context paris"#;
    let mut clusterctl = Command::new("unshare")
        .args(["--mount", "sh", "-ec", script])
        .arg(Programs::beside_this().unwrap().clusterctl())
        .current_dir(folder.path())
        .env("HOME", folder.path())
        .env("KUBECONFIG", "kubeconfig")
        .env("NO_PROXY", "paris.test")
        .stdin(Stdio::null())
        .spawn()
        .unwrap();

    let has_connected = wait_until("clusterctl to connect or to fail", || {
        let has_ended = clusterctl.try_wait().unwrap().is_some();
        let has_connected = api_server.accept().is_ok();
        (has_ended || has_connected).then_some(has_connected)
    });
    let _ = clusterctl.kill();
    clusterctl.wait().unwrap();

    assert!(has_connected);
}
