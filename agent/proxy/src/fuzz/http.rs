//! Fuzzes HTTP/1 and HTTP/2, from clients and from servers.

use std::sync::{Arc, LazyLock, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderValue, UPGRADE};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt as _, duplex};
use tokio::time::{Duration, sleep};

use super::conversation::{self, Turn, connect_with_policy, play};
use super::split_setup;
use crate::fixture::gateway::{self, GatewaySetup, prefix};
use crate::fixture::{Client, Listener, Node, backend, frontend};
use crate::rules::Rules;
use crate::sync::lock;

/// [`is_allowed`] says the same as this policy, without the proxy's code.
static POLICY: LazyLock<Arc<Rules>> = LazyLock::new(|| {
    let token = json!({"name": "x-token", "value": "open"});
    let audit = json!({"name": "x-audit", "value": "on", "mismatch": "REPLACE"});

    conversation::policy(json!({"http": [
        {"method": "GET|POST", "path": "/public/.*"},
        {"path": "/private", "host": "web", "headers": [token, audit]},
    ]}))
});

/// Plays a script through a proxy that enforces a policy, balances a service or serves a Gateway.
/// Returns whether a server has received anything.
///
/// # Panics
/// Panics if a server receives a request that the policy denies.
pub fn http(input: &[u8]) -> bool {
    let Some((setup, script)) = split_setup(input) else {
        return false;
    };
    let turns = Turn::parse_all(script);

    let transcript = match setup {
        b"policy" => play(&turns, |server| connect_with_policy(&POLICY, server)),
        b"service" => play(&turns, connect_to_service),
        b"gateway" => play(&turns, |server| connect_to_gateway(server, false)),
        b"gateway-to-http2" => play(&turns, |server| connect_to_gateway(server, true)),
        _ => return false,
    };
    let mut received = transcript.at_servers;
    received.retain(|bytes| !bytes.is_empty());

    if setup != b"policy" {
        return !received.is_empty();
    }

    let may_be_upgraded = server_bytes(&turns).windows(3).any(|bytes| bytes == b"101");
    let requests: Vec<Parts> = received
        .iter()
        .flat_map(|bytes| parse(bytes, may_be_upgraded))
        .collect();
    for request in &requests {
        assert!(is_allowed(request), "the server has received {request:?}");
    }
    !requests.is_empty()
}

fn connect_to_service(server: Listener) -> Client {
    let node = Node::new();
    node.listen(backend(1), server.clone());
    node.listen(backend(2), server);
    node.set_service(frontend(&[1, 2]), &[]);
    node.connect_balanced()
}

fn connect_to_gateway(server: Listener, has_http2_backend: bool) -> Client {
    let backends = [server];
    let setup = GatewaySetup {
        rules: gateway_rules(),
        has_http2_backend,
        ..GatewaySetup::http(&backends)
    };
    gateway::connect(&setup.start(), "192.0.2.1")
}

/// Returns route rules with the matches and filters that read parts of a request.
fn gateway_rules() -> Value {
    let filtered = |path: &str, filters: Value| {
        let mut rule = prefix(path);
        rule["filters"] = filters;
        rule
    };
    let new_prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"});
    let headers = json!({"add": [{"name": "x-a", "value": "1"}], "remove": ["x-b"]});
    let mirror = json!({"weight": 1, "port": {"service": "shop/web", "port": 80}});

    json!([
        prefix("/"),
        filtered("/old", json!({"rewrite": {"hostname": "new.example", "path": new_prefix}})),
        filtered("/moved", json!({"redirect": {"scheme": "https", "path": new_prefix}})),
        filtered("/headers", json!({"requestHeaders": headers, "responseHeaders": headers})),
        filtered("/mirror", json!({"mirrors": [{"backend": mirror, "fraction": [1, 1]}]})),
        filtered("/cors", json!({"cors": {
            "allowOrigins": ["https://*.example"],
            "allowCredentials": true,
            "allowMethods": ["*"],
            "allowHeaders": ["*"],
        }})),
        {
            "matches": [{
                "headers": [{"name": "x-a", "value": "1"}],
                "queryParams": [{"name": "q", "value": "a b"}],
            }],
            "timeoutMillis": 1000,
        },
    ])
}

fn server_bytes(turns: &[Turn<'_>]) -> Vec<u8> {
    let mut sent = Vec::new();
    for turn in turns {
        if let Turn::Server(bytes) = turn {
            sent.extend_from_slice(bytes);
        }
    }
    sent
}

/// Returns the requests that a server finds in the bytes of a connection. `may_be_upgraded` is false
/// if the server has certainly not accepted an upgrade.
fn parse(bytes: &[u8], may_be_upgraded: bool) -> Vec<Parts> {
    let requests = Arc::new(Mutex::new(Vec::new()));

    let service = service_fn({
        let requests = Arc::clone(&requests);
        move |request: Request<Incoming>| {
            let (parts, body) = request.into_parts();
            // After an upgrade, the bytes of the connection are no longer requests.
            let is_last = may_be_upgraded && parts.headers.contains_key(UPGRADE);
            lock(&requests).push(parts);

            async move {
                let _ = body.collect().await;
                let connection = if is_last { "close" } else { "keep-alive" };
                Response::builder()
                    .header(CONNECTION, connection)
                    .body(Empty::<Bytes>::new())
            }
        }
    });

    conversation::runtime().block_on(async {
        // The buffer is unbounded, so that unread responses never block the server.
        let (mut proxy_end, server_end) = duplex(usize::MAX);
        let _ = proxy_end.write_all(bytes).await;

        let server = auto::Builder::new(TokioExecutor::new());
        tokio::select! {
            _ = server.serve_connection(TokioIo::new(server_end), service) => {}
            () = sleep(Duration::from_millis(1)) => {}
        }
    });
    std::mem::take(&mut lock(&requests))
}

fn is_allowed(request: &Parts) -> bool {
    let path = request.uri.path();

    if path == "/private" {
        let has_only = |name, value: &str| request.headers.get_all(name).iter().eq([value]);
        let is_web = |host: &[u8]| host.eq_ignore_ascii_case(b"web");
        let mut hosts = request
            .headers
            .get_all(HOST)
            .iter()
            .map(HeaderValue::as_bytes);
        let authority = request.uri.authority().map(|host| host.as_str().as_bytes());

        return has_only("x-token", "open")
            && has_only("x-audit", "on")
            // CGI servers read both spellings of a header name as the same variable.
            && !request.headers.contains_key("x_token")
            && authority.is_none_or(is_web)
            && hosts.all(is_web)
            && (authority.is_some() || request.headers.contains_key(HOST));
    }

    [Method::GET, Method::POST].contains(&request.method)
        && path.starts_with("/public/")
        && !may_leave_its_directory(path)
}

/// Whether any common server reads a segment of the path as the parent directory.
fn may_leave_its_directory(path: &str) -> bool {
    let decoded = path
        .to_ascii_lowercase()
        .replace("%2e", ".")
        .replace("%2f", "/")
        .replace("%3b", ";")
        .replace("%5c", "/");

    decoded
        .split(['/', '\\'])
        .any(|segment| segment.split(';').next() == Some(".."))
}
