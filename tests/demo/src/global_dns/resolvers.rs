//! Unbound and BIND with their default settings, and a root server that delegates the zone to the clusters.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result};
use landbridge_lab::requirement::programs_of;
use landbridge_lab::{Host, Process, WAIT_TIMEOUT, try_wait_until};

use super::ZONE;
use crate::names::resolve;

const ROOT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));

/// A recursive resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolver {
    Unbound,
    Bind,
}

impl Resolver {
    /// The address at which it answers after [`start_resolvers`].
    pub const fn address(self) -> IpAddr {
        match self {
            Self::Unbound => IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11)),
            Self::Bind => IpAddr::V4(Ipv4Addr::new(192, 0, 2, 12)),
        }
    }
}

/// Starts the root server and both resolvers on `host`. `name_servers` are the IPv4 addresses of `ns-a`, `ns-b`
/// and so on. The programs end when they are dropped.
///
/// # Errors
/// If Unbound and BIND are not installed, or the root server does not answer.
pub fn start_resolvers(host: &Host, name_servers: &[IpAddr]) -> Result<Vec<Process>> {
    let programs = programs_of("resolvers").context("Unbound and BIND are not installed")?;
    let folder = host.data_folder()?;
    let unbound = Resolver::Unbound.address();
    let bind = Resolver::Bind.address();

    for address in [ROOT, unbound, bind] {
        host.shell(&format!("ip address add {address}/32 dev lo"))?;
    }

    let root_hints = format!(". 3600 NS root.\nroot. 3600 A {ROOT}\n");
    let mut root_zone = format!(". 3600 SOA root. root. 1 3600 60 86400 60\n{root_hints}");
    for (cluster, address) in ('a'..).zip(name_servers) {
        writeln!(root_zone, "{ZONE}. 3600 NS ns-{cluster}.{ZONE}.")?;
        writeln!(root_zone, "ns-{cluster}.{ZONE}. 3600 A {address}")?;
    }

    let unbound_config = format!(
        r#"server:
             interface: {unbound}
             access-control: 0.0.0.0/0 allow
             root-hints: root.hints
             module-config: iterator
             username: ""
             chroot: ""
             pidfile: ""
             directory: {}
        "#,
        folder.display()
    );
    let files = [
        ("root.zone", root_zone),
        ("root.hints", root_hints),
        (
            "root.conf",
            named_config(ROOT, "no", "primary", "root.zone"),
        ),
        ("bind.conf", named_config(bind, "yes", "hint", "root.hints")),
        ("unbound.conf", unbound_config),
    ];
    for (name, text) in files {
        fs::write(folder.join(name), text)?;
    }

    let start = |name: &str, program: &str, foreground_flag: &str| -> Result<Process> {
        let mut command = host.command(programs.join(program))?;
        command.args([foreground_flag, "-c"]);
        command.arg(folder.join(format!("{name}.conf")));
        command.current_dir(&folder);
        Ok(host.spawn(name, command)?)
    };

    // A resolver that finds no root server does not try again for a while.
    let root = start("root", "named", "-g")?;
    try_wait_until("the root server", WAIT_TIMEOUT, || {
        host.inside(|| resolve(ROOT, "root", false))?
    })?;

    Ok(vec![
        root,
        start("unbound", "unbound", "-dd")?,
        start("bind", "named", "-g")?,
    ])
}

fn named_config(address: IpAddr, recursion: &str, root_type: &str, root_file: &str) -> String {
    format!(
        r#"options {{
               listen-on {{ {address}; }};
               listen-on-v6 {{ none; }};
               pid-file none;
               session-keyfile none;
               dnssec-validation no;
               allow-query {{ any; }};
               recursion {recursion};
           }};
           controls {{ }};
           zone "." {{ type {root_type}; file "{root_file}"; }};
        "#
    )
}
