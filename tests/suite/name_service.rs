//! The programs never load the host's NSS modules, which a statically linked release cannot use.

use std::process::Command;

use landbridge_lab::Programs;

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
