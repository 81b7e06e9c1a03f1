//! Runs the clients of all cells, and collects their samples.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use landbridge_lab::{Host, Process, WAIT_TIMEOUT, try_wait_until};

use super::Settings;
use super::clients::{Backend, Balancing, Cell, Client, Lifetime, Origin};
use super::probe::{Probe, Role, Sample};
use super::scene::{STRANGER_POD, Scene};
use super::sites;

/// The time between two requests on a long-lived connection.
const LONG_LIVED_INTERVAL: Duration = Duration::from_secs(1);
/// A pinned connection hangs if it waits for this many request timeouts. Until then, it is only slow.
const PINNED_TIMEOUTS: u32 = 8;
/// The time between two connections of the denied pod, for each of its cells.
const STRANGER_INTERVAL: Duration = Duration::from_secs(1);
/// The same time for a service with a connection limit. The attempts would use up the limit if they counted.
const STRANGER_FLOOD_INTERVAL: Duration = Duration::from_millis(20);

/// The running clients. They end when this is dropped.
pub(super) struct Traffic {
    pub(super) records: Vec<Record>,
    sources: Vec<Source>,
}

/// All samples of a cell, in the order in which their requests have ended.
pub(super) struct Record {
    pub(super) cell: Cell,
    pub(super) samples: Vec<Sample>,
    /// The samples of the denied pod, if it runs.
    pub(super) stranger_samples: Vec<Sample>,
}

/// A process with clients.
struct Source {
    _process: Process,
    log: File,
    /// The start of a line that the process has not finished yet.
    unread: String,
    is_stranger: bool,
}

impl Traffic {
    /// Starts the clients, and waits until every cell gets responses from all backends.
    pub(super) fn start(scene: &Scene, clients: &[Client], settings: &Settings) -> Result<Self> {
        let cells = clients.iter().flat_map(|client| client.cells());
        let records = cells.map(|cell| Record {
            cell,
            samples: Vec::new(),
            stranger_samples: Vec::new(),
        });
        let mut traffic = Self {
            records: records.collect(),
            sources: Vec::new(),
        };

        sites::wait_until_all_are_used(scene, clients)?;

        // Long-lived connections are opened once new ones work, so that no late change of the setup ends them.
        for is_long_lived in [false, true] {
            let is_in_phase = |cell: Cell| (cell.lifetime != Lifetime::New) == is_long_lived;
            for origin in [Origin::Pod, Origin::Node, Origin::External] {
                let is_wanted = |cell: Cell| is_in_phase(cell) && cell.client.origin() == origin;
                let probes = traffic.probes(scene, settings, is_wanted)?;
                let name = if is_long_lived { "long-lived" } else { "new" };
                let source = Source::start(scene, &scene.host_of(origin)?, name, probes)?;
                traffic.sources.push(source);
            }
            traffic.wait_until_steady(is_in_phase)?;
            scene.wait_until_traffic_enters_at_client_node()?;
        }
        Ok(traffic)
    }

    /// Lets the denied pod open the same connections as the client pod.
    pub(super) fn start_stranger(&mut self, scene: &Scene, settings: &Settings) -> Result<()> {
        let is_wanted =
            |cell: Cell| cell.lifetime == Lifetime::New && cell.client.origin() == Origin::Pod;
        let mut probes = self.probes(scene, settings, is_wanted)?;
        for probe in &mut probes {
            probe.interval = match self.records[probe.cell].cell.client.balancing {
                Balancing::ConnectionLimit => STRANGER_FLOOD_INTERVAL,
                Balancing::Default | Balancing::Maglev => STRANGER_INTERVAL,
            };
        }

        let pod = scene.cluster(Backend::A).pod(STRANGER_POD)?.host();
        let mut source = Source::start(scene, pod, "new", probes)?;
        source.is_stranger = true;
        self.sources.push(source);
        Ok(())
    }

    /// Reads the samples that the clients have printed since the last call.
    pub(super) fn collect(&mut self) -> Result<()> {
        for source in &mut self.sources {
            source.log.read_to_string(&mut source.unread)?;
            let complete_len = source.unread.rfind('\n').map_or(0, |end| end + 1);
            for line in source.unread.drain(..complete_len).as_str().lines() {
                let sample: Sample = serde_json::from_str(line)
                    .with_context(|| format!("a client has printed {line:?}"))?;
                let record = &mut self.records[sample.cell];
                if source.is_stranger {
                    record.stranger_samples.push(sample);
                } else {
                    record.samples.push(sample);
                }
            }
        }
        Ok(())
    }

    fn probes(
        &self,
        scene: &Scene,
        settings: &Settings,
        is_wanted: impl Fn(Cell) -> bool,
    ) -> Result<Vec<Probe>> {
        let mut probes = Vec::new();
        for (index, &Record { cell, .. }) in self.records.iter().enumerate() {
            if !is_wanted(cell) {
                continue;
            }
            let interval = match cell.lifetime {
                Lifetime::New => settings.interval() / cell.client.site_count(),
                Lifetime::Pooled | Lifetime::Pinned => LONG_LIVED_INTERVAL,
            };
            let timeout = match cell.lifetime {
                Lifetime::New | Lifetime::Pooled => settings.timeout,
                Lifetime::Pinned => settings.timeout * PINNED_TIMEOUTS,
            };
            let (target, port) = scene.target(cell)?;
            probes.push(Probe {
                cell: index,
                target,
                port,
                protocol: cell.client.protocol,
                path: cell.client.path().to_owned(),
                lifetime: cell.lifetime,
                interval,
                timeout,
            });
        }
        Ok(probes)
    }

    fn wait_until_steady(&mut self, is_wanted: impl Fn(Cell) -> bool) -> Result<()> {
        // A cell that has been steady once stays so. Otherwise, a busy machine might never have all of them steady at once.
        let mut waiting: Vec<usize> = (0..self.records.len()).collect();
        waiting.retain(|&index| is_wanted(self.records[index].cell));

        let what = "all clients to reach all backends before the fault";
        Ok(try_wait_until(what, WAIT_TIMEOUT, || {
            self.collect().map_err(|error| format!("{error:#}"))?;
            waiting.retain(|&index| !self.records[index].is_steady());
            if waiting.is_empty() {
                return Ok(());
            }
            let lines = waiting.iter().map(|&index| self.records[index].describe());
            Err(lines.collect::<String>())
        })?)
    }
}

impl Record {
    /// Whether all backends have responded since the last failure.
    fn is_steady(&self) -> bool {
        let latest_first = self.samples.iter().rev();
        let successes = latest_first.take_while(|sample| sample.result.is_ok());
        let backends: BTreeSet<Backend> = match self.cell.lifetime {
            Lifetime::Pooled => return successes.count() > 0,
            Lifetime::New => successes
                .filter_map(|sample| sample.result.clone().ok())
                .collect(),
            Lifetime::Pinned => successes.filter_map(|sample| sample.pinned_to).collect(),
        };
        backends.len() == Backend::ALL.len()
    }

    /// A line with the latest results.
    fn describe(&self) -> String {
        let latest = self.samples.iter().rev().take(6);
        let results: Vec<_> = latest
            .map(|sample| match &sample.result {
                Ok(backend) => backend.to_string(),
                Err(failure) => failure.to_string(),
            })
            .collect();
        format!("\n  {}: {}", self.cell, results.join(", "))
    }
}

impl Source {
    fn start(scene: &Scene, host: &Host, name: &str, probes: Vec<Probe>) -> Result<Self> {
        let role = Role::Clients {
            probes,
            certificate: scene.certificate.clone(),
        };
        let process = scene.start_probe(host, name, &role)?;
        Ok(Self {
            log: File::open(process.log_path())?,
            _process: process,
            unread: String::new(),
            is_stranger: false,
        })
    }
}
