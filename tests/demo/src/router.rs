//! Runs FRR or BIRD on the lab's router.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::requirement::programs_of;
use landbridge_lab::{Host, Process, WAIT_TIMEOUT, try_wait_until};
use serde_json::Value;

/// A routing daemon, and a log of the changes that it makes to the kernel's routes.
pub struct Router {
    host: Host,
    daemon: Process,
    route_monitor: Process,
}

impl Router {
    /// Starts BIRD with the text of a `bird.conf`.
    ///
    /// # Errors
    /// If BIRD is not installed, or cannot be started.
    pub fn start_bird(host: &Host, config: &str) -> Result<Self> {
        let config_file = write_file(host, "bird.conf", &format!("log stderr all;\n{config}"))?;

        let mut command = host.command(programs()?.join("bird"))?;
        command
            .args(["-f", "-s", "bird.sock", "-c"])
            .arg(config_file);
        command.current_dir(host.data_folder()?);
        Self::start(host, command)
    }

    /// Starts zebra, bfdd and bgpd with the text of an `frr.conf`. They get their own `/run` and a group
    /// that they insist on.
    ///
    /// # Errors
    /// If FRR is not installed, or cannot be started.
    pub fn start_frr(host: &Host, config: &str) -> Result<Self> {
        let usr = programs()?.join("..");
        let groups = fs::read_to_string("/etc/group")?;
        let groups = groups.lines().filter(|line| !line.starts_with("frrvty:"));
        let groups: Vec<_> = groups.chain(["frrvty:x:64999:root\n"]).collect();

        let group_file = write_file(host, "group", &groups.join("\n"))?;
        let config_file = write_file(host, "frr.conf", config)?;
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

        let mut command = host.command("unshare")?;
        command.args(["--mount", "sh", "-c", &script]);
        Self::start(host, command)
    }

    fn start(host: &Host, command: Command) -> Result<Self> {
        // By default, Linux sends all connections between two addresses to the same next hop.
        for family in ["ipv4", "ipv6"] {
            let script = format!("echo 1 > /proc/sys/net/{family}/fib_multipath_hash_policy");
            host.shell(&script)?;
        }

        let mut monitor = host.command("ip")?;
        monitor.args(["monitor", "route"]);
        Ok(Self {
            host: host.clone(),
            route_monitor: host.spawn("route-monitor", monitor)?,
            daemon: host.spawn("router", command)?,
        })
    }

    /// Returns the next hops of the kernel's route to exactly `prefix`.
    ///
    /// # Errors
    /// If `ip route` fails.
    pub fn next_hops(&self, prefix: &str) -> Result<BTreeSet<IpAddr>> {
        let family = if prefix.contains(':') { "-6" } else { "-4" };
        let output = self
            .host
            .shell(&format!("ip {family} -json route show {prefix}"))?;
        let routes: Vec<Value> = serde_json::from_str(&output)?;

        let multipath_hops = routes
            .iter()
            .filter_map(|route| route["nexthops"].as_array());
        let hops = multipath_hops.flatten().chain(&routes);
        Ok(hops
            .filter_map(|hop| hop["gateway"].as_str()?.parse().ok())
            .collect())
    }

    /// Waits until the route to `prefix` has exactly the `expected` next hops.
    ///
    /// # Errors
    /// If it does not get them in time. The message has the router's log.
    pub fn wait_for_next_hops(&self, prefix: &str, expected: &BTreeSet<IpAddr>) -> Result<()> {
        let what = format!("the route to {prefix} via {expected:?}");
        Ok(try_wait_until(&what, WAIT_TIMEOUT, || -> Result<()> {
            let hops = self.next_hops(prefix)?;
            ensure!(
                hops == *expected,
                "it leads to {hops:?}; the router's log:\n{}",
                self.log()
            );
            Ok(())
        })?)
    }

    /// Returns all changes of the kernel's routes since the start.
    pub fn route_changes(&self) -> String {
        self.route_monitor.log()
    }

    /// Returns what the routing daemon has logged since the start.
    pub fn log(&self) -> String {
        self.daemon.log()
    }
}

fn programs() -> Result<PathBuf> {
    programs_of("routers").context("FRR and BIRD are missing: run `cargo xtask setup --full`")
}

fn write_file(host: &Host, name: &str, content: &str) -> Result<PathBuf> {
    let path = host.data_folder()?.join(name);
    fs::write(&path, content)?;
    Ok(path)
}
