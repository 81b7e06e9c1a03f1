//! Counts the requests that fail on every traffic path, with the clients of the guarantee matrix.

use std::time::Duration;

use anyhow::Result;
use landbridge_demo::matrix::{
    Addresses, CLIENTS, CellOutcome, Client, Deadlines, Fault, Lifetime, Matrix, Settings,
};
use landbridge_lab::Programs;

use crate::earlier_build::Options;
use crate::report::{Goal, Row};

const FAULTS: [Fault; 3] = [
    Fault::CrashedBackend,
    Fault::CutOffCluster,
    Fault::HangingBackend,
];
/// New connections per second for each kind of client.
const RATE: u32 = 100;
const TIMEOUT: Duration = Duration::from_secs(2);
/// The kinds of client run in this many groups, one after another. Clients, backends and four nodes share the machine, and a
/// saturated machine would cause timeouts of its own.
const GROUPS: usize = 5;

/// Returns one row for each fault and kind of client.
pub(super) fn measure(programs: &Programs, options: &Options) -> Result<Vec<Row>> {
    let seconds = if options.quick { 15 } else { 60 };
    let mut matrix = Matrix::new(Settings {
        programs: programs.clone(),
        addresses: Addresses::Distinct,
        simulated_nodes: 0,
        rate: RATE,
        timeout: TIMEOUT,
        duration: Duration::from_secs(seconds),
        deadlines: Deadlines::Enforced,
        logs: None,
    });

    let mut rows = Vec::new();
    for fault in FAULTS {
        let mut clients = CLIENTS.to_vec();
        // From their first node on, clients of announced addresses take the paths of `node-port` and `dsr`.
        clients.retain(|&client| fault.applies_to(client) && !client.is_announced());

        // Similar kinds are neighbours in the list. Taking every fifth spreads the expensive kinds over the groups.
        let mut cells = Vec::new();
        for first in 0..GROUPS {
            let group: Vec<_> = clients
                .iter()
                .copied()
                .skip(first)
                .step_by(GROUPS)
                .collect();
            cells.extend(matrix.run(fault, &group)?.cells);
        }

        for client in clients {
            let metric = format!("{fault}, {}", client.name);
            let failed = failed_per_thousand(client, &cells);
            let goal = Goal::AtMost(limit_per_thousand(fault, client));
            rows.push(options.row(&metric, "failed of 1,000", (failed, None), goal));
        }
    }
    Ok(rows)
}

/// The share of failed requests after the deadline, which is 2 s where the limit is 1, and 10 s where it is 10.
#[expect(clippy::cast_precision_loss, reason = "the counts are small")]
fn failed_per_thousand(client: Client, cells: &[CellOutcome]) -> f64 {
    let mut failed = 0;
    let mut counted = 0;
    for outcome in cells {
        if outcome.cell.client == client && outcome.cell.lifetime != Lifetime::Pinned {
            failed += outcome.failed;
            counted += outcome.counted;
        }
    }
    1000.0 * failed as f64 / counted as f64
}

/// Without a connection retry, and at a backend that hangs, only outlier detection helps, and its trials cost requests.
fn limit_per_thousand(fault: Fault, client: Client) -> f64 {
    if client.has_connection_retries() && fault != Fault::HangingBackend {
        1.0
    } else {
        10.0
    }
}
