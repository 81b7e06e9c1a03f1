//! A Gateway beside Envoy, with one route and with thousands.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use anyhow::{Result, anyhow};
use landbridge_demo::Mesh;
use landbridge_demo::layer7::{Client, policy_with, start_envoy};
use landbridge_lab::{Process, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use super::{Contender, Figure, LOADS, OPEN, each, medians};
use crate::usage::memory_mib;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 30, 1, 239));
/// The prefix of the benchmark's requests.
const PREFIX: &str = "/api/99";
/// The ports of the Gateway, and of Envoy. Those for the two versions of HTTP have one route, and the third one has all.
const PORTS: [u16; 3] = [9020, 9021, 9022];

pub(super) fn object(kind: &str, name: &str, spec: &Value) -> String {
    let metadata = json!({"name": name, "namespace": "shop"});
    json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec})
        .to_string()
        + "\n---\n"
}

fn route(name: &str, (listener, backend): (u16, u16), prefix: &str) -> String {
    let rule = json!({"matches": [{"path": {"value": prefix}}], "backendRefs": [{"name": "nginx", "port": backend}]});
    object(
        "HTTPRoute",
        name,
        &json!({"parentRefs": [{"name": "bench", "port": listener}], "rules": [rule]}),
    )
}

/// Fails if a request does, also while routes change.
pub(super) fn measure(
    mesh: &Mesh,
    proxy: &Process,
    folder: &Path,
    (requests, routes): (u32, usize),
) -> Result<[Figure; 4]> {
    let (near, far) = (mesh.a.pod("client-a1")?, mesh.a.pod("web-a1")?);
    mesh.a.apply(
        "rules.yaml",
        &policy_with("web", "ingress", &json!([{"fromEntities": ["all"]}])),
    )?;
    let listeners =
        PORTS.map(|port| json!({"name": format!("p{port}"), "port": port, "protocol": "HTTP"}));
    let gateway = object(
        "Gateway",
        "bench",
        &json!({"gatewayClassName": "landbridge", "addresses": [{"value": ADDRESS}], "listeners": listeners}),
    );
    let first =
        [0, 1, 2].map(|at| route(&format!("first-{at}"), (PORTS[at], OPEN[at % 2]), PREFIX));
    mesh.a.apply("gateway.yaml", &(gateway + &first.concat()))?;
    let prefixes: Vec<_> = (1..routes)
        .map(|number| format!("/other/{number}"))
        .collect();
    let all: String = prefixes
        .iter()
        .enumerate()
        .map(|(at, prefix)| route(&format!("r{at}"), (PORTS[2], OPEN[0]), prefix))
        .collect();
    let envoy = |at: usize, prefixes: &[String]| {
        let rules: Vec<_> = prefixes
            .iter()
            .map(String::as_str)
            .chain([PREFIX])
            .map(|prefix| json!({"prefix": prefix}))
            .collect();
        let folder = folder.join(format!("routes-{at}"));
        fs::create_dir(&folder)?;
        start_envoy(
            near.host(),
            &[(PORTS[at], &rules)],
            (far.address(), OPEN[at % 2]).into(),
            &folder,
        )
    };
    let envoys = [envoy(0, &[])?, envoy(1, &[])?, envoy(2, &prefixes)?];
    let at = |address: IpAddr, ports: [usize; 2]| ports.map(|at| (address, PORTS[at]).into());
    let contenders = [
        Contender {
            processes: [proxy; 2],
            client: near.host(),
            targets: at(ADDRESS, [0, 1]),
        },
        Contender {
            processes: [&envoys[0], &envoys[1]],
            client: far.host(),
            targets: at(near.address(), [0, 1]),
        },
        Contender {
            processes: [proxy; 2],
            client: near.host(),
            targets: at(ADDRESS, [2, 2]),
        },
        Contender {
            processes: [&envoys[2]; 2],
            client: far.host(),
            targets: at(near.address(), [2, 2]),
        },
    ];
    let envoy_memory = each(&contenders, Contender::memory_at_rest)?[3];
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Relaxed) {
                contenders[2].load(0, "--h1 -c 4", 1000)?;
            }
            anyhow::Ok(())
        });
        let changed = mesh
            .a
            .apply("routes.yaml", &all)
            .map_err(anyhow::Error::from)
            .and_then(|()| {
                let has = |prefix| {
                    Client::connect(near.host(), contenders[2].targets[0])
                        .and_then(|mut client| client.ask(&format!("GET {prefix}")))
                };
                Ok(try_wait_until("all routes", WAIT_TIMEOUT, || {
                    prefixes
                        .iter()
                        .all(|prefix| has(prefix).is_ok_and(|found| found.status() == 200))
                })?)
            });
        is_done.store(true, Relaxed);
        load.join()
            .map_err(|_| anyhow!("the load has panicked"))?
            .and(changed)
    })?;
    let memory = memory_mib(proxy.id())?;
    let http1 = medians(|| each(&contenders[..3], |one| one.load(0, LOADS[0], requests)))?;
    let http2 = medians(|| each(&contenders[..2], |one| one.load(1, LOADS[1], requests)))?;
    Ok([
        (
            "CPU per routed request, HTTP/1.1, Envoy",
            "µs",
            [http1[0], http1[1]],
            0.5,
        ),
        (
            "CPU per routed request, HTTP/2, Envoy",
            "µs",
            [http2[0], http2[1]],
            0.5,
        ),
        (
            "CPU per request, 5,000 routes, one route",
            "µs",
            [http1[2], http1[0]],
            1.1,
        ),
        (
            "memory with 5,000 routes, Envoy",
            "MiB",
            [memory, envoy_memory],
            0.5,
        ),
    ])
}
