//! Sends the requests of probes, and prints their results.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_output::print_line;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::connection::Connection;
use super::{Failure, Probe, Sample};
use crate::matrix::clients::{Backend, Lifetime};

/// The number of connections of a pooled probe.
const POOL_SIZE: u32 = 2;
/// The pause between two attempts to open a connection to a backend that has none yet.
const PINNING_PAUSE: Duration = Duration::from_millis(50);

struct Prober {
    probe: Probe,
    tls: TlsConnector,
}

/// Runs until the process is killed.
pub(super) async fn run(probes: Vec<Probe>, tls: TlsConnector) -> anyhow::Result<()> {
    let probe_count = u32::try_from(probes.len())?;
    let mut tasks = JoinSet::new();
    for probe in probes {
        // Probes start one after another, so that their requests do not arrive in bursts.
        sleep(probe.interval / probe_count).await;

        let tls = tls.clone();
        let prober = Arc::new(Prober { probe, tls });
        match prober.probe.lifetime {
            Lifetime::New => {
                tasks.spawn(prober.open_new_connections());
            }
            Lifetime::Pooled => {
                for _ in 0..POOL_SIZE {
                    tasks.spawn(Arc::clone(&prober).use_pooled_connection());
                }
            }
            Lifetime::Pinned => {
                tasks.spawn(prober.pin_connections());
            }
        }
    }
    tasks.join_all().await;
    std::future::pending().await
}

impl Prober {
    /// Opens connections at a steady rate, whether or not the earlier ones have a response yet.
    async fn open_new_connections(self: Arc<Self>) {
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            let prober = Arc::clone(&self);
            tokio::spawn(async move { prober.request(&mut None, None).await });
        }
    }

    async fn use_pooled_connection(self: Arc<Self>) {
        let mut ticks = self.ticks();
        let mut connection = None;
        loop {
            ticks.tick().await;
            self.request(&mut connection, None).await;
        }
    }

    /// Opens connections until it has one to each backend, and keeps those.
    async fn pin_connections(self: Arc<Self>) {
        let mut missing = BTreeSet::from(Backend::ALL);
        while !missing.is_empty() {
            let mut connection = None;
            if let Some(backend) = self.request(&mut connection, None).await
                && missing.remove(&backend)
            {
                tokio::spawn(Arc::clone(&self).use_pinned_connection(connection, backend));
            }
            sleep(PINNING_PAUSE).await;
        }
    }

    async fn use_pinned_connection(
        self: Arc<Self>,
        mut connection: Option<Connection>,
        backend: Backend,
    ) {
        let mut ticks = self.ticks();
        while connection.is_some() {
            ticks.tick().await;
            self.request(&mut connection, Some(backend)).await;
        }
    }

    fn ticks(&self) -> Interval {
        let mut ticks = interval(self.probe.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// Sends a request and prints its sample. Opens the connection if necessary, and closes it after a failure.
    async fn request(
        &self,
        connection: &mut Option<Connection>,
        pinned_to: Option<Backend>,
    ) -> Option<Backend> {
        let sent_at = SystemTime::now();
        let exchange = async {
            let mut open = match connection.take() {
                Some(open) if !open.is_retired().await => open,
                _ => Connection::open(&self.probe, &self.tls).await?,
            };
            let backend = open.request(&self.probe).await?;
            *connection = Some(open);
            Ok(backend)
        };
        let result = timeout(self.probe.timeout, exchange)
            .await
            .unwrap_or(Err(Failure::Timeout));

        let sample = Sample {
            cell: self.probe.cell,
            sent_at,
            ended_at: SystemTime::now(),
            pinned_to,
            result,
        };
        // A cell whose samples are missing fails, so an error here cannot go unnoticed.
        if let Ok(line) = serde_json::to_string(&sample) {
            let _ = print_line(line);
        }
        sample.result.ok()
    }
}
