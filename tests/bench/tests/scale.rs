//! Runs the scale benchmark with a small mesh.

use std::process::Command;

use landbridge_lab::requirement::{Requirement, met};
use serde_json::Value;

#[cfg(test)]
mod full {
    use super::*;

    /// Runs one case, and returns its rows. Each of them has a figure.
    fn measure(case: &str) -> Vec<Value> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_landbridge-bench"));
        command.args([
            "scale",
            "--alone",
            "--percent",
            "1",
            "-o",
            "json",
            "--case",
            case,
        ]);
        let output = command.output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{log}");

        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let rows = report["rows"].as_array().unwrap();
        for row in rows {
            assert!(row["ours"].is_f64(), "{row}\n{log}");
        }
        rows.clone()
    }

    fn figure(rows: &[Value], metric: &str) -> f64 {
        let row = rows
            .iter()
            .find(|row| row["metric"].as_str().unwrap().ends_with(metric));
        row.unwrap()["ours"].as_f64().unwrap()
    }

    /// The case has all its figures only if simulated pods respond through WireGuard, and if the agent
    /// notices a dead node.
    #[test]
    fn a_real_agent_takes_simulated_nodes_for_real_ones() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let rows = measure("nodes");

        assert!(figure(&rows, "handshakes for a new key") > 0.0);
        assert!(figure(&rows, "tunnel packets that were not encrypted") < 1.0);
    }

    #[test]
    fn changes_of_simulated_peers_reach_simulated_agents() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let rows = measure("pods");

        assert!(figure(&rows, "bytes that an agent lists") > 0.0);
        assert!(figure(&rows, "bytes to all agents") > 0.0);
    }
}
