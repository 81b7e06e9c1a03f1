//! Another program deletes the `fq` qdiscs with which a node limits the bandwidth of its pods.

use anyhow::{Result, ensure};
use landbridge_lab::{Host, WAIT_TIMEOUT, try_wait_until};

/// The route from node a1 to the pods of node a2.
const ROUTE: &str = "10.1.2.0/24";

/// Deletes the qdiscs of the uplink and the WireGuard interface of node a1, and checks that the
/// agent restores them with its next network repair instead of its periodic audit. A deleted route
/// shows when a repair has run.
///
/// # Errors
/// If an interface has no `fq` qdisc to begin with, or the repair does not restore it.
pub fn check_fair_queue_repair(node: &Host) -> Result<()> {
    let expect_output = |command: &str, text: &str| -> Result<()> {
        let output = node.shell(command)?;
        ensure!(output.contains(text), "`{command}` prints {output}");
        Ok(())
    };

    for interface in ["eth0", "lb_wg"] {
        let show_root = format!("tc qdisc show dev {interface} root");
        let expect_qdisc = || expect_output(&show_root, "qdisc fq ");

        try_wait_until("the fq qdisc", WAIT_TIMEOUT, expect_qdisc)?;
        node.shell(&format!("tc qdisc delete dev {interface} root"))?;

        // The first repair may have begun before the qdisc was deleted, but the second cannot have.
        for _ in 0..2 {
            node.shell(&format!("ip route delete {ROUTE}"))?;
            try_wait_until("the route to return", WAIT_TIMEOUT, || {
                expect_output("ip route show", ROUTE)
            })?;
        }
        expect_qdisc()?;
    }
    Ok(())
}
