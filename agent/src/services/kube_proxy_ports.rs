//! Serves kube-proxy's two HTTP ports, which load balancers and tools query.
//!
//! | port | path | response |
//! |---|---|---|
//! | 10256, all addresses | `/healthz` | whether the node forwards traffic of services |
//! | 10249, loopback only | `/proxyMode` | the name of the datapath |

use std::future::ready;
use std::net::{IpAddr, Ipv4Addr};
use std::time::SystemTime;

use axum::http::StatusCode;
use axum::routing::any;
use axum::{Json, Router};
use landbridge_daemon::http;
use serde_json::{Value, json};

use crate::datapath::view::NodeView;
use crate::services::health_check_ports::listen;

const HEALTH_PORT: u16 = 10_256;
const STATUS_PORT: u16 = 10_249;

/// Serves kube-proxy's health and status ports as soon as they are free. Never returns.
pub(crate) async fn run(view: NodeView) {
    let healthz = any(move || ready(health(view.status().is_written)));
    let health = Router::new()
        .route("/healthz", healthz.clone())
        .route("/livez", healthz);
    let status = Router::new().route("/proxyMode", any("ebpf"));

    let serve =
        async |address: Option<IpAddr>, port: u16, router: Router, known_path: &'static str| {
            let router = router.fallback((
                StatusCode::NOT_FOUND,
                format!("not found, try {known_path}\n"),
            ));
            http::serve(listen(address, port).await, router).await;
        };
    tokio::join!(
        serve(None, HEALTH_PORT, health, "/healthz"),
        serve(
            Some(Ipv4Addr::LOCALHOST.into()),
            STATUS_PORT,
            status,
            "/proxyMode"
        )
    );
}

/// Returns the response for `/healthz`, with the same fields as in kube-proxy.
fn health(is_healthy: bool) -> (StatusCode, Json<Value>) {
    let now = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
    let status = if is_healthy {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        status,
        Json(json!({"lastUpdated": now, "currentTime": now, "healthy": is_healthy})),
    )
}
