//! A DNS zone that is delegated to both demo clusters, and an external client that uses it.

mod resolvers;

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{Flags, Host, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

pub use self::resolvers::{Resolver, start_resolvers};
use crate::names::resolve;

/// The zone that is delegated to the clusters.
pub const ZONE: &str = "mesh.example";
/// The name of the service `shop/site`.
pub const NAME: &str = "www.mesh.example";
/// The name servers of the clusters a and b, which are the apiservers on their first nodes.
pub const NAME_SERVERS: [IpAddr; 2] = [address(1, 1), address(2, 1)];
/// The load balancer addresses of `shop/site` in the clusters a and b.
pub const SITE_ADDRESSES: [IpAddr; 2] = [address(1, 220), address(2, 220)];

/// The flags of both clusters.
pub const FLAGS: Flags<'static> = Flags {
    agents: &[],
    apiservers: &[
        "--dns-zone=mesh.example",
        "--dns-name-server=ns-a.mesh.example=172.30.1.1,ns-b.mesh.example=172.30.2.1",
        "--dns-owner=*.mesh.example=shop@a+b,only-a.mesh.example=shop@a",
        "--dns-listen=[::]:53",
    ],
};

const PAUSE: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

const fn address(cluster: u8, host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(172, 30, cluster, host))
}

/// Returns the Service `shop/site` with one of the [`SITE_ADDRESSES`]. It is not global, so only DNS can
/// move its clients.
pub fn site(address: IpAddr) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "site",
            "namespace": "shop",
            "annotations": {"landbridge.io/dns-names": NAME, "lbipam.cilium.io/ips": address},
        },
        "spec": {
            "type": "LoadBalancer",
            "selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": "http"}],
        },
    })
}

/// One request of an [`ExternalClient`].
#[derive(Clone, Debug)]
pub struct Visit {
    pub start: Instant,
    /// The address that has answered, or the error.
    pub result: Result<IpAddr, String>,
}

/// Sends 20 requests per second to [`NAME`] until it is dropped. It resolves the name for each request, uses
/// only the first address, and retries nothing.
pub struct ExternalClient {
    visits: Arc<Mutex<Vec<Visit>>>,
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ExternalClient {
    pub fn start(host: &Host, resolver: IpAddr) -> Self {
        let visits = Arc::new(Mutex::new(Vec::new()));
        let is_done = Arc::new(AtomicBool::new(false));

        let run = {
            let host = host.clone();
            let visits = Arc::clone(&visits);
            let is_done = Arc::clone(&is_done);
            move || drop(host.inside(|| visit_regularly(resolver, &visits, &is_done)))
        };
        Self {
            visits,
            is_done,
            thread: Some(thread::spawn(run)),
        }
    }

    /// Waits until the client has started `count` successful requests in a row, all after `since` and to
    /// `addresses`. Returns the requests from `since` up to these.
    ///
    /// # Errors
    /// If that does not happen within a minute or so.
    pub fn wait_until_stable(
        &self,
        since: Instant,
        addresses: &[IpAddr],
        count: usize,
    ) -> Result<Vec<Visit>> {
        let is_good = |visit: &Visit| visit.result.as_ref().is_ok_and(|ip| addresses.contains(ip));

        let what = format!("{count} requests in a row to {addresses:?}");
        Ok(try_wait_until(&what, WAIT_TIMEOUT, || {
            let mut visits = self
                .visits
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            visits.retain(|visit| visit.start >= since);

            let good_count = visits
                .iter()
                .rev()
                .take_while(|visit| is_good(visit))
                .count();
            ensure!(good_count >= count, "the last one is {:?}", visits.last());
            Ok(visits)
        })?)
    }
}

impl Drop for ExternalClient {
    fn drop(&mut self) {
        self.is_done.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns the time from `since` to the start of the last failed request, or zero if none has failed.
pub fn time_to_recover(visits: &[Visit], since: Instant) -> Duration {
    let last_failure = visits.iter().rfind(|visit| visit.result.is_err());
    last_failure.map_or_default(|visit| visit.start - since)
}

/// Records the requests in the order of their starts, so that no later one hides a failure that is still open.
fn visit_regularly(resolver: IpAddr, visits: &Mutex<Vec<Visit>>, is_done: &AtomicBool) {
    let mut open: VecDeque<JoinHandle<Visit>> = VecDeque::new();

    while !is_done.load(Relaxed) {
        // A new thread stays in the network namespace of this one.
        open.push_back(thread::spawn(move || Visit {
            start: Instant::now(),
            result: visit(resolver).map_err(|error| format!("{error:#}")),
        }));
        thread::sleep(PAUSE);

        while let Some(finished) = open.pop_front_if(|thread| thread.is_finished()) {
            let mut visits = visits.lock().unwrap_or_else(PoisonError::into_inner);
            visits.extend(finished.join().ok());
        }
    }
}

fn visit(resolver: IpAddr) -> Result<IpAddr> {
    let addresses = resolve(resolver, NAME, false)?;
    let address = *addresses.first().context("the name has no address")?;

    let request = || -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, 80), CALL_TIMEOUT)?;
        stream.set_read_timeout(Some(CALL_TIMEOUT))?;
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {NAME}\r\n\r\n").as_bytes())?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(
            response.get(9..12) == Some("200"),
            "{:?}",
            response.lines().next()
        );
        Ok(())
    };
    request().with_context(|| address.to_string())?;
    Ok(address)
}
