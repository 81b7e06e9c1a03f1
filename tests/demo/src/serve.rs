//! `clusterctl demo serve`: the program of the demo's pods, a web server that may call another one.

use std::env;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use axum::extract::State;
use axum::http::StatusCode;
use axum::{Json, Router};
use clap::Args;
use landbridge_output::print_line;
use tokio::net::TcpListener;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::load::fetch;
use crate::requests::Answer;
use crate::runtime;

/// Longest wait for the service that this one calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Answer HTTP requests with the name of the pod and its cluster
///
/// The demo's pods run this. The environment variables `POD_NAME` and `CLUSTER` have the names.
#[derive(Args)]
pub(crate) struct Serve {
    /// Port to listen on, on all addresses
    #[arg(long, default_value_t = 8080)]
    port: u16,
    /// Call another server for each request, and add its answer
    #[arg(long, value_name = "ADDRESS")]
    calls: Option<SocketAddr>,
    /// Also call it regularly, without a request
    #[arg(long, value_name = "DURATION", requires = "calls")]
    every: Option<humantime::Duration>,
}

/// Answers requests.
struct Responder {
    pod: String,
    cluster: String,
    calls: Option<SocketAddr>,
}

impl Serve {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let name = |variable: &str| {
            env::var(variable)
                .with_context(|| format!("the environment variable {variable} is not set"))
        };
        let responder = Responder {
            pod: name("POD_NAME")?,
            cluster: name("CLUSTER")?,
            calls: self.calls,
        };
        runtime()?.block_on(async {
            if let Some((address, every)) = self.calls.zip(self.every) {
                tokio::spawn(call_regularly(address, *every));
            }
            serve(self.port, Arc::new(responder)).await
        })
    }
}

async fn respond(responder: State<Arc<Responder>>) -> Result<Json<Answer>, (StatusCode, String)> {
    let failed = |error| (StatusCode::BAD_GATEWAY, format!("{error:#}"));
    let called = match responder.calls {
        Some(address) => Some(Box::new(call(address).await.map_err(failed)?)),
        None => None,
    };
    Ok(Json(Answer {
        pod: responder.pod.clone(),
        cluster: responder.cluster.clone(),
        called,
    }))
}

async fn call(address: SocketAddr) -> anyhow::Result<Answer> {
    let answer = timeout(CALL_TIMEOUT, fetch(address)).await;
    answer
        .unwrap_or_else(|_| Err(anyhow!("no answer")))
        .with_context(|| format!("cannot call {address}"))
}

/// Calls a server without end, and logs when it stops and starts to answer.
async fn call_regularly(address: SocketAddr, every: Duration) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut was_good = None;
    loop {
        ticks.tick().await;
        let answer = call(address).await;
        if was_good.replace(answer.is_ok()) != Some(answer.is_ok()) {
            let line = answer.map_or_else(
                |error| format!("{error:#}"),
                |_| format!("{address} answers"),
            );
            // Without a reader of the log, the program continues.
            let _ = print_line(line);
        }
    }
}

async fn serve(port: u16, responder: Arc<Responder>) -> anyhow::Result<()> {
    // The first address serves IPv6 and IPv4. The second is for machines without IPv6.
    let addresses = [
        IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    ];
    let listener = TcpListener::bind(&addresses.map(|ip| SocketAddr::new(ip, port))[..]).await;
    let listener = listener.with_context(|| format!("cannot listen on port {port}"))?;
    Ok(axum::serve(
        listener,
        Router::new().fallback(respond).with_state(responder),
    )
    .await?)
}
