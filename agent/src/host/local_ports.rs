//! Checks that the kernel does not assign masquerade ports and node ports to the node's own sockets.
//!
//! Packets from outside to these ports belong to pods and services. The kernel assigns ephemeral ports from
//! `ip_local_port_range`, except those in `ip_local_reserved_ports` (Linux `ip-sysctl`).

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use tracing::warn;

type Ports = RangeInclusive<u16>;

/// Logs a warning with the conflicting ports and the `sysctl` command that reserves them.
pub(crate) fn warn_about_conflicts(masquerade: &Ports, node_ports: &Ports) {
    let setting = |name: &str| fs::read_to_string(Path::new("/proc/sys/net/ipv4").join(name));
    let Ok(local) = setting("ip_local_port_range") else {
        return;
    };
    let Ok(reserved) = setting("ip_local_reserved_ports") else {
        return;
    };

    let ranges = [masquerade, node_ports].into_iter();
    let conflicts = ranges.filter(|ports| has_conflict(&local, &reserved, ports));
    let conflicts: Vec<String> = conflicts
        .map(|ports| format!("{}-{}", ports.start(), ports.end()))
        .collect();
    if conflicts.is_empty() {
        return;
    }

    let conflicts = conflicts.join(",");
    let ports_to_reserve = match reserved.trim() {
        "" => conflicts.clone(),
        reserved => format!("{reserved},{conflicts}"),
    };
    warn!(
        ports = conflicts,
        remedy = format!("sysctl -w net.ipv4.ip_local_reserved_ports={ports_to_reserve}"),
        "the kernel may assign ports of pods and services to sockets of this node, which then get no replies"
    );
}

/// Returns whether the kernel may assign one of `ports` to a socket.
fn has_conflict(local: &str, reserved: &str, ports: &Ports) -> bool {
    let local: Vec<u16> = local
        .split_whitespace()
        .filter_map(|port| port.parse().ok())
        .collect();
    let [first, last] = local[..] else {
        return false;
    };

    let reserved: Vec<Ports> = reserved.trim().split(',').filter_map(parse).collect();
    let mut local = ports.clone().filter(|port| (first..=last).contains(port));
    local.any(|port| !reserved.iter().any(|reserved| reserved.contains(&port)))
}

/// Parses a single port such as `7`, or a port range such as `7-9`.
fn parse(text: &str) -> Option<Ports> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_unless_they_are_reserved() {
        let has_conflict = |local, reserved| has_conflict(local, reserved, &(10_000..=29_999));
        assert!(!has_conflict("32768\t60999\n", "\n"));
        assert!(has_conflict("1024\t65000\n", "\n") && has_conflict("29999\t65000\n", "\n"));
        assert!(!has_conflict(
            "1024\t65000\n",
            "8080,10000-29999,48270-48279\n"
        ));
        assert!(!has_conflict("1024\t65000\n", "10000-19999,20000-32767\n"));
        assert!(has_conflict("1024\t65000\n", "10000-19999,20001-32767\n"));
    }
}
