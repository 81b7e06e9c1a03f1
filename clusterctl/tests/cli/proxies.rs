//! `clusterctl` reaches the Kubernetes API through the same proxy as kubectl.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};

use landbridge_lab::wait_until;
use serde_json::json;

use crate::CLUSTERCTL;

/// How `clusterctl` has tried to reach the Kubernetes API.
#[derive(Debug, PartialEq, Eq)]
enum Route {
    Direct,
    HttpProxy,
    SocksProxy,
}

/// The settings of a user. In each of them, `PROXY` stands for the address of the proxy.
#[derive(Debug, Default)]
struct Settings {
    api_host: &'static str,
    https_proxy: &'static str,
    no_proxy: &'static str,
    /// The field `proxy-url` in the kubeconfig.
    proxy_url: &'static str,
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Runs `clusterctl` until it connects. Returns `None` if it ends without a connection.
fn route_with(settings: &Settings) -> Option<Route> {
    let (api_server, api_address) = listen();
    let (proxy, proxy_address) = listen();
    let with_proxy = |setting: &str| setting.replace("PROXY", &proxy_address.to_string());

    let cluster = json!({
        "server": format!("http://{}:{}", settings.api_host, api_address.port()),
        "proxy-url": with_proxy(settings.proxy_url),
    });
    let kubeconfig = json!({
        "clusters": [{"name": "cluster", "cluster": cluster}],
        "contexts": [{"name": "paris", "context": {"cluster": "cluster"}}],
    });
    let home = tempfile::tempdir().unwrap();
    let kubeconfig_path = home.path().join("kubeconfig");
    fs::write(&kubeconfig_path, kubeconfig.to_string()).unwrap();

    let mut clusterctl = Command::new(CLUSTERCTL)
        .args(["status", "--context", "paris"])
        .env_clear()
        .env("HOME", home.path())
        .env("KUBECONFIG", kubeconfig_path)
        .env("HTTPS_PROXY", with_proxy(settings.https_proxy))
        .env("NO_PROXY", settings.no_proxy)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();

    let route = wait_until("clusterctl to connect or to fail", || {
        let has_ended = clusterctl.try_wait().unwrap().is_some();
        let route = accept_route(&api_server, &proxy);
        (has_ended || route.is_some()).then_some(route)
    });
    let _ = clusterctl.kill();
    clusterctl.wait().unwrap();
    route
}

fn accept_route(api_server: &TcpListener, proxy: &TcpListener) -> Option<Route> {
    if api_server.accept().is_ok() {
        return Some(Route::Direct);
    }

    let (mut connection, _) = proxy.accept().ok()?;
    connection.set_nonblocking(false).unwrap();
    let mut first_byte = [0];
    connection.read_exact(&mut first_byte).unwrap();

    // HTTP starts with the method CONNECT, and SOCKS with its version.
    match first_byte {
        [b'C'] => Some(Route::HttpProxy),
        [5] => Some(Route::SocksProxy),
        other => panic!("the proxy has received {other:?}"),
    }
}

#[test]
fn the_proxy_is_chosen_as_kubectl_chooses_it() {
    // Linux connects this address to the own machine, but it is not a loopback address.
    const REMOTE: &str = "0.0.0.0";

    let behind_proxy = |api_host| Settings {
        api_host,
        https_proxy: "http://PROXY",
        ..Settings::default()
    };
    let cases = [
        (behind_proxy(REMOTE), Route::HttpProxy),
        (behind_proxy("127.0.0.1"), Route::Direct),
        (behind_proxy("localhost"), Route::Direct),
        (
            Settings {
                no_proxy: REMOTE,
                ..behind_proxy(REMOTE)
            },
            Route::Direct,
        ),
        // An SSH tunnel to a server whose Kubernetes API listens only on loopback.
        (
            Settings {
                proxy_url: "socks5://PROXY",
                ..behind_proxy("127.0.0.1")
            },
            Route::SocksProxy,
        ),
    ];

    for (settings, expected) in cases {
        assert_eq!(route_with(&settings), Some(expected), "{settings:?}");
    }
}
