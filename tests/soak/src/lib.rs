//! Real clusters that soak tests and benchmarks share.

#![expect(
    clippy::missing_errors_doc,
    reason = "each error names the command that has failed, and ends the run"
)]

pub mod cilium_chart;
pub mod two_clusters;
