//! The control plane loses replicas, disks and stores in random order, while requests between pods go on.
//!
//! `LANDBRIDGE_CONTROL_PLANE_SEEDS` is the number of seeds to run, and `LANDBRIDGE_CONTROL_PLANE_FIRST_SEED` the
//! first one. With `LANDBRIDGE_APISERVER_CERTIFICATE_VALIDITY`, each seed waits until all certificates were renewed.

use std::env;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use fastrand::Rng;
use landbridge_demo::{Load, Mesh};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, wait_until};

/// Nodes of cluster a, each with a replica of the apiserver.
const REPLICAS: [&str; 3] = ["a1", "a2", "a3"];
/// Requests after each fault: two seconds of them, in which a dead backend would be noticed.
const REQUESTS: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Fault {
    ReplicaIsKilled,
    DiskIsReplaced,
    AllReplicasRestart,
    StoreIsLost,
    AgentsRestart,
    CaIsReplaced,
    LeaderIsIsolated,
}

const FAULTS: [Fault; 6] = [
    Fault::ReplicaIsKilled,
    Fault::DiskIsReplaced,
    Fault::AllReplicasRestart,
    Fault::StoreIsLost,
    Fault::AgentsRestart,
    Fault::CaIsReplaced,
];

fn number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |value| value.parse().unwrap())
}

fn run(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let mut mesh = Mesh::start_connected(LabName::unique("control").unwrap()).unwrap();
    let loads = [(&mesh.a, "client-a1"), (&mesh.b, "client-b2")].map(|(cluster, pod)| {
        let service = mesh.web_service(cluster.cluster()).unwrap()[0];
        mesh.start_load(cluster.pod(pod).unwrap().host(), service)
            .unwrap()
    });
    let start = SystemTime::now();
    // A lost store is restored from copies that are up to a second old.
    loads.iter().for_each(wait_for_requests);
    let mut faults = FAULTS.to_vec();
    // Only in a soak test, to keep CI short.
    faults.extend(env::var_os("LANDBRIDGE_CONTROL_PLANE_SEEDS").map(|_| Fault::LeaderIsIsolated));
    random.shuffle(&mut faults);
    if env::var_os("LANDBRIDGE_APISERVER_CERTIFICATE_VALIDITY").is_some() {
        wait_for_renewals(&mesh);
    }
    for fault in faults {
        let node = REPLICAS[random.usize(..REPLICAS.len())];
        eprintln!("seed {seed}: {fault:?}, {node}");
        inject(&mut mesh, fault, node, &loads);
        wait_until("both clusters to be healthy again", || {
            ["a", "b"]
                .into_iter()
                .try_for_each(|cluster| check_health(&mesh, cluster))
        });
        for load in &loads {
            wait_for_requests(load);
            let requests = load.requests().unwrap().since(start);
            assert_eq!(
                requests.failed(),
                0,
                "seed {seed}, {fault:?}: {requests}\n{}",
                mesh.log_tails()
            );
        }
    }
}

/// Waits until none of the certificates from the start is in use.
fn wait_for_renewals(mesh: &Mesh) {
    let certificates = || {
        let certificates =
            ["a", "b"].map(|cluster| mesh.status(cluster).unwrap()["certificates"].take());
        certificates
            .map(|all| all.as_array().unwrap().clone())
            .concat()
    };
    let mut first = certificates();
    first.retain(|certificate| certificate["name"] != "ca");
    let end = Instant::now() + Duration::from_mins(15);
    while certificates()
        .iter()
        .any(|certificate| first.contains(certificate))
    {
        assert!(
            Instant::now() < end,
            "not renewed: {:?}\n{}",
            certificates(),
            mesh.log_tails()
        );
        sleep(Duration::from_secs(5));
    }
}

fn inject(mesh: &mut Mesh, fault: Fault, node: &str, loads: &[Load]) {
    match fault {
        Fault::ReplicaIsKilled => {
            mesh.a.kill_replica(node).unwrap();
            loads.iter().for_each(wait_for_requests);
            mesh.a.restart_replica(node).unwrap();
        }
        Fault::DiskIsReplaced => mesh.a.replace_disk(node).unwrap(),
        Fault::AllReplicasRestart => mesh.a.restart_apiserver().unwrap(),
        Fault::StoreIsLost => mesh.b.lose_store().unwrap(),
        Fault::AgentsRestart => {
            mesh.a.restart_agent(0).unwrap();
            mesh.b.restart_agent(1).unwrap();
        }
        Fault::LeaderIsIsolated => {
            let drill = "drill run --store-leader a --service shop/web --rate 20 --timeout 2s --baseline 1s --duration 3s \
                         --recovery 0s --max-errors 100% --yes --reports";
            let reports = mesh.lab.data().join("drills").display().to_string();
            let args: Vec<_> = drill.split(' ').chain([reports.as_str()]).collect();
            // A drill refuses to start until all replicas and agents respond.
            wait_until("a drill to pass", || {
                let output = mesh.clusterctl(&args).unwrap().output().unwrap();
                output.status.success().then_some(()).ok_or(output)
            });
        }
        Fault::CaIsReplaced => {
            let replaced = mesh
                .clusterctl(&["replace-ca", "a"])
                .unwrap()
                .output()
                .unwrap();
            assert!(
                replaced.status.success(),
                "{replaced:?}\n{}",
                mesh.log_tails()
            );
        }
    }
}

fn check_health(mesh: &Mesh, cluster: &str) -> Result<(), String> {
    let status = mesh.status(cluster).map_err(|error| format!("{error:#}"))?;
    let replicas = status["replicas"].as_array().map_or(0, Vec::len);
    let is_complete = replicas == if cluster == "a" { REPLICAS.len() } else { 0 };
    let has_peer = status["peers"][0]["state"] == "synced";
    if is_complete && has_peer && status["problems"].as_array().is_some_and(Vec::is_empty) {
        Ok(())
    } else {
        Err(format!(
            "cluster {cluster}: {} {} {}",
            status["problems"], status["peers"], status["replicas"]
        ))
    }
}

/// Waits until a load has some more results.
fn wait_for_requests(load: &Load) {
    let start = SystemTime::now();
    load.wait_until("more requests", TIMEOUT, |seen| {
        seen.since(start).sent() >= REQUESTS
    })
    .unwrap();
}

mod full {
    use super::*;

    #[test]
    fn no_request_fails_while_the_control_plane_fails() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let first = number("LANDBRIDGE_CONTROL_PLANE_FIRST_SEED", 0);
        for seed in first..first + number("LANDBRIDGE_CONTROL_PLANE_SEEDS", 1) {
            run(seed);
        }
    }
}
