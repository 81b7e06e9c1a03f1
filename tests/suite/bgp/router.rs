//! Runs FRR or BIRD on the lab's router, with the configurations from `docs/bgp.md`.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use landbridge_lab::requirement::programs_of;
use landbridge_lab::{Host, Process, wait_until};
use serde_json::Value;

const GUIDE: &str = include_str!("../../../docs/bgp.md");

/// A routing daemon, and a log of the changes that it makes to the kernel's routes.
pub(super) struct Router {
    host: Host,
    daemon: Process,
    route_monitor: Process,
}

/// Returns the guide's code block that starts with `first_line`, with the lab's addresses.
pub(super) fn from_guide(first_line: &str) -> String {
    let start = GUIDE.find(first_line).unwrap();
    let (block, _) = GUIDE[start..].split_once("```").unwrap();

    block
        .replace("192.0.2.1\n", "172.30.1.254\n")
        .replace("192.0.2.1;", "172.30.1.254;")
        .replace("192.0.2.0/24", "172.30.1.0/24")
        .replace("2001:db8::1\n", "fd30:1::fe\n")
        .replace("2001:db8::/64", "fd30:1::/64")
}

impl Router {
    pub(super) fn start_bird(host: &Host, config: &str) -> Self {
        let config_file = write_file(host, "bird.conf", &format!("log stderr all;\n{config}"));

        let mut command = host
            .command(programs_of("routers").unwrap().join("bird"))
            .unwrap();
        command
            .args(["-f", "-s", "bird.sock", "-c"])
            .arg(config_file);
        command.current_dir(host.data_folder().unwrap());
        Self::start(host, command)
    }

    /// Starts zebra, bfdd and bgpd. They get their own `/run` and a group that they insist on.
    pub(super) fn start_frr(host: &Host, config: &str) -> Self {
        let usr = programs_of("routers").unwrap().join("..");
        let groups = fs::read_to_string("/etc/group").unwrap();
        let groups = groups.lines().filter(|line| !line.starts_with("frrvty:"));
        let groups: Vec<_> = groups.chain(["frrvty:x:64999:root\n"]).collect();

        let group_file = write_file(host, "group", &groups.join("\n"));
        let config_file = write_file(host, "frr.conf", config);
        let script = format!(
            r#"
            set -e
            export LD_LIBRARY_PATH=$(echo {usr}/lib/*/frr)
            config=$(cat {config})
            mount --bind {group} /etc/group
            mount -t tmpfs tmpfs /run
            mount -t tmpfs tmpfs /var/tmp
            mkdir /run/frr
            echo "$config" > /run/frr/bgpd.conf

            run() {{ {usr}/lib/frr/$1 -u root -g root -P 0 --log stdout -f $2; }}
            run zebra /dev/null &
            until [ -S /run/frr/zserv.api ]; do sleep 0.1; done
            run bfdd /dev/null &
            until [ -S /run/frr/bfdd.vty ]; do sleep 0.1; done
            run bgpd /run/frr/bgpd.conf
            "#,
            usr = usr.display(),
            config = config_file.display(),
            group = group_file.display(),
        );

        let mut command = host.command("unshare").unwrap();
        command.args(["--mount", "sh", "-c", &script]);
        Self::start(host, command)
    }

    fn start(host: &Host, command: std::process::Command) -> Self {
        // By default, Linux sends all connections between two addresses to the same next hop.
        for family in ["ipv4", "ipv6"] {
            let script = format!("echo 1 > /proc/sys/net/{family}/fib_multipath_hash_policy");
            host.shell(&script).unwrap();
        }

        let mut monitor = host.command("ip").unwrap();
        monitor.args(["monitor", "route"]);
        Self {
            host: host.clone(),
            route_monitor: host.spawn("route-monitor", monitor).unwrap(),
            daemon: host.spawn("router", command).unwrap(),
        }
    }

    /// Returns the next hops of the kernel's route to exactly `prefix`.
    pub(super) fn next_hops(&self, prefix: &str) -> BTreeSet<IpAddr> {
        let family = if prefix.contains(':') { "-6" } else { "-4" };
        let output = self
            .host
            .shell(&format!("ip {family} -json route show {prefix}"))
            .unwrap();
        let routes: Vec<Value> = serde_json::from_str(&output).unwrap();

        let multipath_hops = routes
            .iter()
            .filter_map(|route| route["nexthops"].as_array());
        let hops = multipath_hops.flatten().chain(&routes);
        hops.filter_map(|hop| hop["gateway"].as_str()?.parse().ok())
            .collect()
    }

    /// Waits until the route to `prefix` has exactly the `expected` next hops.
    #[track_caller]
    pub(super) fn expect_next_hops(&self, prefix: &str, expected: &BTreeSet<IpAddr>) {
        wait_until(&format!("the route to {prefix} via {expected:?}"), || {
            let hops = self.next_hops(prefix);
            if hops == *expected {
                return Ok(());
            }
            Err(format!(
                "it leads to {hops:?}; the router's log:\n{}",
                self.daemon.log()
            ))
        });
    }

    /// Returns all changes of the kernel's routes since the start.
    pub(super) fn route_changes(&self) -> String {
        self.route_monitor.log()
    }
}

fn write_file(host: &Host, name: &str, content: &str) -> PathBuf {
    let path = Path::join(&host.data_folder().unwrap(), name);
    fs::write(&path, content).unwrap();
    path
}
