//! The part of the tour about rules for DNS names.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use landbridge_lab::try_wait_until;

use super::{SETTLE_TIMEOUT, heading, report, run_clusterctl};
use crate::mesh::Mesh;
use crate::names::{ADS, API, Servers, policy, resolve};

pub(super) fn show(mesh: &Mesh) -> anyhow::Result<()> {
    heading("A policy lets the clients of cluster a call only api.example.com")?;
    let (client, server) = (mesh.a.pod("client-a1")?.host(), mesh.a.pod("web-a2")?);
    let mut servers = Servers::default();
    servers.serve_names(server.host(), server.address())?;
    servers.serve_outside(mesh)?;
    mesh.a.apply(
        "names.yaml",
        &policy(&["api.example.com"], &["api.example.com"]),
    )?;
    let ask = |name| client.inside(|| resolve(server.address(), name, false))?;
    try_wait_until("the policy to apply", SETTLE_TIMEOUT, || {
        ask("ads.example.com").is_err()
    })?;
    for (name, address) in [("api.example.com", API[0]), ("ads.example.com", ADS)] {
        let answer = ask(name).map_or_else(|error| error.to_string(), |_| address.to_string());
        let to = SocketAddr::new(address, 443);
        let is_connected = client
            .inside(|| TcpStream::connect_timeout(&to, Duration::from_millis(900)))?
            .is_ok();
        let outcome = if is_connected {
            "succeeds"
        } else {
            "is dropped"
        };
        report(format_args!(
            "client-a1 asks for {name}: {answer}; a connection to {to} {outcome}"
        ))?;
        ensure!(
            is_connected == (address != ADS),
            "the policy should allow only api.example.com"
        );
    }
    let args = ["bpf", "names", "list", "a/shop/client-a1"];
    run_clusterctl(mesh.clusterctl(&args)?, &args)
}
