//! How the programs that read a kubeconfig find the Kubernetes API: proxies and host names.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Programs, wait_until};
use serde_json::json;

/// The programs that read a kubeconfig, with arguments that make them connect.
const COMMANDS: [(&str, &str); 2] = [
    ("clusterctl", "status --context paris"),
    (
        "landbridge-apiserver",
        "serve --cluster paris --cluster-id 1 --pod-cidr 10.1.0.0/16 --kubeconfig kubeconfig \
         --data-dir data --advertise https://127.0.0.1:2379 --listen 127.0.0.1:0 \
         --status-address 127.0.0.1:0",
    ),
];

/// How a program has tried to reach the Kubernetes API.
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
    /// The name and content of each file that is mounted over a file in `/etc`.
    etc: &'static [(&'static str, &'static str)],
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Runs a program until it connects. Returns `None` if it ends without a connection.
fn route_of(program: &str, arguments: &str, settings: &Settings) -> Option<Route> {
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
        "current-context": "paris",
    });
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("kubeconfig"), kubeconfig.to_string()).unwrap();
    for (file, content) in settings.etc {
        fs::write(home.path().join(file), content).unwrap();
    }

    let mut child = command_for(program, settings)
        .args(arguments.split(' '))
        .current_dir(home.path())
        .env("HOME", home.path())
        .env("KUBECONFIG", "kubeconfig")
        .env("HTTPS_PROXY", with_proxy(settings.https_proxy))
        .env("NO_PROXY", settings.no_proxy)
        .env_remove("https_proxy")
        .env_remove("no_proxy")
        .env_remove("CLUSTERCTL_CONFIG")
        .stdin(Stdio::null())
        .spawn()
        .unwrap();

    let route = wait_until("the program to connect or to fail", || {
        let has_ended = child.try_wait().unwrap().is_some();
        let route = accept_route(&api_server, &proxy);
        (has_ended || route.is_some()).then_some(route)
    });
    let _ = child.kill();
    child.wait().unwrap();
    route
}

/// Returns a command that runs a program, in a mount namespace if files in `/etc` are replaced.
fn command_for(program: &str, settings: &Settings) -> Command {
    let program = Programs::beside_this().unwrap().folder().join(program);
    if settings.etc.is_empty() {
        return Command::new(program);
    }

    let mut script: Vec<String> = settings
        .etc
        .iter()
        .map(|(file, _)| format!("mount --bind {file} /etc/{file}"))
        .collect();
    script.push(r#"exec "$0" "$@""#.to_owned());

    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", &script.join("\n")])
        .arg(program);
    command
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

fn assert_all_programs_take(expected: &Route, settings: &Settings) {
    for (program, arguments) in COMMANDS {
        let route = route_of(program, arguments, settings);
        assert_eq!(route.as_ref(), Some(expected), "{program}: {settings:?}");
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
        assert_all_programs_take(&expected, &settings);
    }
}

#[test]
fn host_names_are_resolved_without_the_nss_modules_of_the_host() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }

    let settings = Settings {
        api_host: "paris.test",
        etc: &[
            ("hosts", "127.0.0.1 paris.test\n"),
            // A program that follows this line cannot resolve any name.
            ("nsswitch.conf", "hosts: absent\n"),
        ],
        ..Settings::default()
    };

    assert_all_programs_take(&Route::Direct, &settings);
}
