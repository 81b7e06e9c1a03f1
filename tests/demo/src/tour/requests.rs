//! The part of the tour about rules for HTTP.

use std::net::SocketAddr;

use anyhow::ensure;
use landbridge_lab::try_wait_until;
use serde_json::json;

use super::{SETTLE_TIMEOUT, heading, report, run_clusterctl};
use crate::layer7::{Client, policy};
use crate::mesh::{Mesh, WEB_PORT};

pub(super) fn show(mesh: &Mesh) -> anyhow::Result<()> {
    heading("A policy lets pods call only POST /charge at the web servers of cluster b")?;
    let rules = json!([{"ports": [{"port": "http"}], "rules": {"http": [{"method": "POST", "path": "/charge"}]}}]);
    mesh.b
        .apply("requests.yaml", &policy("web", "ingress", &rules))?;
    let (client, server) = (
        mesh.a.pod("client-a2")?.host(),
        SocketAddr::new(mesh.b.pod("web-b1")?.address(), WEB_PORT),
    );
    let ask = |request| {
        Client::connect(client, server)?
            .ask(request)
            .map(|response| response.status())
    };
    try_wait_until("the policy to apply", SETTLE_TIMEOUT, || {
        ask("GET /").is_ok_and(|status| status == 403)
    })?;
    for (request, expected) in [("POST /charge", 200), ("GET /admin", 403)] {
        let status = ask(request)?;
        report(format_args!(
            "client-a2 sends {request} to web-b1: status {status}"
        ))?;
        ensure!(
            status == expected,
            "the policy should allow only POST /charge"
        );
    }
    let args = [
        "observe",
        "b",
        "--http-path",
        "/charge",
        "--http-path",
        "/admin",
    ];
    try_wait_until("the flows", SETTLE_TIMEOUT, || {
        let flows = mesh
            .clusterctl(&args)
            .and_then(|mut command| Ok(command.output()?.stdout));
        flows.is_ok_and(|flows| String::from_utf8_lossy(&flows).contains(" 403 "))
    })?;
    run_clusterctl(mesh.clusterctl(&args)?, &args)
}
