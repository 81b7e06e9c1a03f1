//! The two HTTP ports of kube-proxy, which load balancers and tools ask.
//!
//! | port | path | response |
//! |---|---|---|
//! | 10256, all addresses | `/healthz` | whether the node forwards traffic of services |
//! | 10249, loopback only | `/proxyMode` | the name of the datapath |

use std::net::{IpAddr, Ipv4Addr};
use std::time::SystemTime;

use landbridge_daemon::http::{self, Response, StatusCode};
use serde_json::json;

use crate::datapath::view::NodeView;
use crate::services::health_check_ports::listen;

const HEALTH_PORT: u16 = 10_256;
const STATUS_PORT: u16 = 10_249;
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Opens both ports as soon as kube-proxy does not use them. Never returns.
pub(crate) async fn run(view: NodeView) {
    let health = async {
        let listener = listen(None, HEALTH_PORT).await;
        http::serve(listener, move |request| health(request.uri().path(), view.status().is_written)).await;
    };
    let status = async {
        let listener = listen(Some(IpAddr::from(Ipv4Addr::LOCALHOST)), STATUS_PORT).await;
        http::serve(listener, |request| mode(request.uri().path())).await;
    };
    tokio::join!(health, status);
}

/// The response has the fields of kube-proxy.
fn health(path: &str, is_healthy: bool) -> Response<String> {
    if !["/healthz", "/livez"].contains(&path) {
        return not_found("/healthz");
    }
    let now = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
    let body = json!({"lastUpdated": now, "currentTime": now, "healthy": is_healthy});
    let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    http::response(status, JSON, body.to_string())
}

fn mode(path: &str) -> Response<String> {
    if path == "/proxyMode" {
        http::response(StatusCode::OK, TEXT, "ebpf".to_owned())
    } else {
        not_found("/proxyMode")
    }
}

fn not_found(known: &str) -> Response<String> {
    http::response(StatusCode::NOT_FOUND, TEXT, format!("not found, try {known}\n"))
}
