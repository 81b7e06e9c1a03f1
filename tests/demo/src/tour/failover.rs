//! One cluster after the other fails under load and comes back. The clients measure what they notice.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use landbridge_lab::{Deployment, Impairment, Lab, try_wait_until};
use serde_json::{Value, json};

use super::{MIN_GOOD, heading, report};
use crate::mesh::{Load, Mesh};
use crate::outage::Outage;
use crate::requests::Requests;

/// Longest wait for any state.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The client pods of both clusters. Each sends requests to the web service of its own cluster.
struct Clients {
    list: Vec<Client>,
}

struct Client {
    name: String,
    cluster: String,
    load: Load,
}

pub(super) fn show(mesh: &mut Mesh) -> anyhow::Result<()> {
    let mut clients = Clients::start(mesh)?;
    replica_fails(mesh, &clients)?;
    heading("Cluster b fails under load: its uplink is cut and all its processes are killed")?;
    fail_and_recover(&mesh.lab, &mut mesh.b, &mut clients, "a")?;
    // Pods have a network before the agents run again. Without agents, cluster b cannot notice a failure.
    try_wait_until(
        "the agents of cluster b to reach all nodes",
        TIMEOUT,
        || has_agents(mesh, "b"),
    )?;
    heading("Cluster a fails under load")?;
    fail_and_recover(&mesh.lab, &mut mesh.a, &mut clients, "b")?;
    try_wait_until(
        "the agents of cluster a to reach all nodes",
        TIMEOUT,
        || has_agents(mesh, "a"),
    )?;
    link_loses_packets(mesh, &clients)
}

fn link_loses_packets(mesh: &Mesh, clients: &Clients) -> anyhow::Result<()> {
    heading("The link between the clusters loses 30 % of its packets")?;
    clients.wait_until_both_answer("a")?;
    let begin = SystemTime::now();
    Outage::LossyLink.begin(mesh)?;
    let what = "cluster a to answer all requests";
    let time = clients.wait_until("a", what, |seen| {
        seen.time_to_settle(begin, Some("a"), MIN_GOOD)
    })?;
    let (failed, sent) = clients.failed("a", begin, SystemTime::now())?;
    report(format_args!(
        "after {:.2} s, the clients of cluster a stay at home; {failed} of {sent} requests failed",
        time.as_secs_f64()
    ))?;
    let line = try_wait_until("the status to show the loss", TIMEOUT, || {
        let output = mesh.clusterctl(&["status", "a"]).ok()?.output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines()
            .find(|line| line.starts_with("a - b") && line.contains("lossy"))
            .map(str::to_owned)
    })?;
    report(format_args!("clusterctl status: {line}"))
}

/// Kills the apiserver that publishes the changes of cluster a.
fn replica_fails(mesh: &mut Mesh, clients: &Clients) -> anyhow::Result<()> {
    let publisher = |mesh: &Mesh| {
        let status = mesh.status("a").ok()?;
        let replicas = status["replicas"].as_array()?;
        let found = replicas
            .iter()
            .find(|replica| replica["publisher"] == true && replica["ready"] == true);
        Some(found?["name"].as_str()?.to_owned())
    };
    heading("One of the three apiservers of cluster a is killed: the one that publishes changes")?;
    clients.wait_until_both_answer("a")?;
    let former = try_wait_until("an apiserver to publish", TIMEOUT, || publisher(mesh))?;
    let killed = SystemTime::now();
    mesh.a.kill_replica(&former)?;
    let next = try_wait_until("another apiserver to publish", TIMEOUT, || {
        publisher(mesh).filter(|publisher| *publisher != former)
    })?;
    let time = killed.elapsed().unwrap_or_default().as_secs_f64();
    mesh.a.restart_replica(&former)?;
    clients.wait_until_both_answer("a")?;
    let (failed, sent) = clients.failed("a", killed, SystemTime::now())?;
    report(format_args!(
        "{next} takes over from {former} after {time:.1} s; {failed} of {sent} requests failed meanwhile"
    ))
}

/// Whether all agents of a cluster run, and reach all nodes of both clusters.
fn has_agents(mesh: &Mesh, cluster: &str) -> bool {
    let status = mesh.status(cluster).unwrap_or_default();
    let is_ready = |node: &Value| {
        let mut paths = node["paths"].as_array().into_iter().flatten();
        node["reporting"] == true
            && node["syncedPeers"] != json!([])
            && paths.all(|path| path["reachable"] == true)
    };
    status["nodes"]
        .as_array()
        .is_some_and(|nodes| nodes.iter().all(is_ready))
}

fn fail_and_recover(
    lab: &Lab,
    failing: &mut Deployment,
    clients: &mut Clients,
    healthy: &str,
) -> anyhow::Result<()> {
    let failing_name = failing.cluster().to_owned();
    for cluster in [healthy, &failing_name] {
        clients.wait_until_both_answer(cluster)?;
    }

    let uplink = lab.link(&failing_name)?;
    let cut = SystemTime::now();
    uplink.set_both(Impairment::CUT)?;
    failing.kill()?;
    let what = format!("cluster {healthy} to answer all requests");
    let time = clients.wait_until(healthy, &what, |seen| {
        seen.time_to_settle(cut, Some(healthy), MIN_GOOD)
    })?;
    let (failed, sent) = clients.failed(healthy, cut, SystemTime::now())?;
    report(format_args!(
        "after {:.2} s, cluster {healthy} answers all requests of its clients; {failed} of {sent} failed",
        time.as_secs_f64()
    ))?;

    // The cluster starts before its uplink is back, as after a power failure.
    failing.restart()?;
    let back = SystemTime::now();
    uplink.clear()?;
    for client in clients
        .list
        .iter_mut()
        .filter(|client| client.cluster == failing_name)
    {
        client.load.restart()?;
    }
    let what = format!("cluster {failing_name} to answer again");
    let time = clients.wait_until(healthy, &what, |seen| {
        seen.time_to_settle(back, None, MIN_GOOD)
            .and(seen.time_to_answer_of(&failing_name, back))
    })?;
    clients.wait_until_both_answer(&failing_name)?;
    let (failed, sent) = clients.failed(healthy, back, SystemTime::now())?;
    report(format_args!(
        "{:.2} s after its uplink is back, cluster {failing_name} answers these clients again; {failed} of {sent} \
         requests failed since then",
        time.as_secs_f64()
    ))
}

impl Clients {
    fn start(mesh: &Mesh) -> anyhow::Result<Self> {
        let mut list = Vec::new();
        for cluster in [&mesh.a, &mesh.b] {
            let service: SocketAddr = mesh.web_service(cluster.cluster())?[0];
            for pod in cluster
                .pods()
                .iter()
                .filter(|pod| pod.name().starts_with("client-"))
            {
                let load = mesh.start_load(pod.host(), service)?;
                list.push(Client {
                    name: pod.name().to_owned(),
                    cluster: cluster.cluster().to_owned(),
                    load,
                });
            }
        }
        Ok(Self { list })
    }

    fn of<'a>(&'a self, cluster: &'a str) -> impl Iterator<Item = &'a Client> {
        self.list
            .iter()
            .filter(move |client| client.cluster == cluster)
    }

    /// Waits until `measure` has a value for each client of `cluster`, and returns the longest.
    fn wait_until(
        &self,
        cluster: &str,
        what: &str,
        measure: impl Fn(&Requests) -> Option<Duration>,
    ) -> anyhow::Result<Duration> {
        let mut longest = Duration::ZERO;
        for client in self.of(cluster) {
            let what = format!("{what}, as seen by {}", client.name);
            longest = longest.max(client.load.wait_until(&what, TIMEOUT, &measure)?);
        }
        Ok(longest)
    }

    /// Waits until the clients of `cluster` get answers from both clusters and no errors.
    fn wait_until_both_answer(&self, cluster: &str) -> anyhow::Result<()> {
        let start = SystemTime::now();
        let both_answer = |seen: &Requests| {
            let settled = seen.time_to_settle(start, None, MIN_GOOD);
            settled.filter(|_| seen.since(start).clusters().len() == 2)
        };
        self.wait_until(cluster, "both clusters to answer", both_answer)
            .map(drop)
    }

    /// Counts the requests of the clients of `cluster` that failed, and all of them, from `start` to `end`.
    fn failed(
        &self,
        cluster: &str,
        start: SystemTime,
        end: SystemTime,
    ) -> anyhow::Result<(usize, usize)> {
        let mut totals = (0, 0);
        for client in self.of(cluster) {
            let requests = client.load.requests()?.since(start).until(end);
            totals = (totals.0 + requests.failed(), totals.1 + requests.sent());
        }
        Ok(totals)
    }
}
