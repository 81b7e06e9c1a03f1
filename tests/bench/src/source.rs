//! Compares how the apiserver publishes a large cluster with the last build before it read the Kubernetes API.
//!
//! ```text
//! simulated Kubernetes API ─► landbridge-apiserver ─► store ─► watch     CPU time from the change of a pod
//! folder of manifests ──────► the earlier build ────► store ─► watch     until the watch sees it
//! ```

pub(crate) mod apiserver;
pub(crate) mod objects;

use std::path::Path;

use anyhow::{Context, Result};

use crate::earlier_build::Options;
use crate::report::{Goal, Report};
use apiserver::{Apiserver, Source};
use objects::Size;

const FULL: Size = Size {
    nodes: 100,
    namespaces: 200,
    services: 5_000,
    pods: 50_000,
};
const QUICK: Size = Size {
    nodes: 10,
    namespaces: 20,
    services: 500,
    pods: 5_000,
};
/// Changes in one measurement. One change is too short for the resolution of the CPU time, 10 ms.
const CHANGES: usize = 100;

/// CPU time and memory of the apiserver in a large cluster, compared with an earlier build
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: Options,
    /// Number of measurements; the table has the medians
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
}

/// The results for one program.
struct Figures {
    /// From the start until the apiserver has published everything.
    start_cpu_seconds: f64,
    change_cpu_ms: f64,
    pod_memory_kib: f64,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let ours = self.options.ours("landbridge-apiserver")?;
        let size = if self.options.quick { QUICK } else { FULL };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build();
        let runtime = runtime.context("cannot start the runtime")?;
        let ours = runtime.block_on(self.figures(&ours, Source::kubernetes, size, CHANGES))?;
        let peer = self
            .options
            .peer
            .as_ref()
            .map(|peer| runtime.block_on(self.figures(peer, Source::manifests, size, 1)));
        let peer = peer.transpose()?;

        let row = |metric, unit, figure: fn(&Figures) -> f64, goal| {
            self.options.row(
                metric,
                unit,
                (figure(&ours), peer.as_ref().map(figure)),
                goal,
            )
        };
        self.options.finish(Report {
            bench: "source",
            peer: if peer.is_some() {
                "commit d205b9f, from a folder".to_owned()
            } else {
                "none".to_owned()
            },
            command: format!(
                "cargo xtask bench source --repeats {}{}",
                self.repeats,
                if self.options.quick { " --quick" } else { "" }
            ),
            rows: vec![
                row(
                    "change of one pod: CPU",
                    "ms",
                    |of| of.change_cpu_ms,
                    Goal::RatioAtMost(0.02),
                ),
                row(
                    "memory per pod",
                    "KiB",
                    |of| of.pod_memory_kib,
                    Goal::AtMost(2.0),
                ),
                row("start: CPU", "s", |of| of.start_cpu_seconds, Goal::None),
            ],
        })
    }

    async fn figures(
        &self,
        program: &Path,
        source: fn(Size) -> Result<Source>,
        size: Size,
        changes: usize,
    ) -> Result<Figures> {
        let without_pods = Size { pods: 0, ..size };
        let empty = Apiserver::start(program, source(without_pods)?, without_pods).await?;
        let empty_mib = empty.memory_mib()?;
        drop(empty);

        let mut apiserver = Apiserver::start(program, source(size)?, size).await?;
        let start_cpu_seconds = apiserver.cpu_seconds()?;
        #[expect(
            clippy::cast_precision_loss,
            reason = "a cluster has fewer than 2^52 pods"
        )]
        let pod_memory_kib = (apiserver.memory_mib()? - empty_mib) * 1024.0 / size.pods as f64;
        eprintln!(
            "{}: start {start_cpu_seconds} s of CPU, {empty_mib:.0} MiB without pods, {pod_memory_kib:.3} KiB per pod",
            program.display()
        );

        let mut times = Vec::new();
        for turn in 0..usize::from(self.repeats) {
            let before = apiserver.cpu_seconds()?;
            apiserver
                .publish_changes(turn * changes..(turn + 1) * changes)
                .await?;
            #[expect(clippy::cast_precision_loss, reason = "there are few changes")]
            let time = (apiserver.cpu_seconds()? - before) * 1000.0 / changes as f64;
            eprintln!("{}: {time:.3} ms of CPU per change", program.display());
            times.push(time);
        }
        times.sort_by(f64::total_cmp);
        Ok(Figures {
            start_cpu_seconds,
            change_cpu_ms: times[times.len() / 2],
            pod_memory_kib,
        })
    }
}
