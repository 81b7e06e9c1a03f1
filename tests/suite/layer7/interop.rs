//! The conformance tests of other projects, through each mode of the proxy: h2spec for HTTP/2, and gRPC's interop tests.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Output;

use axum::Router;
use axum::body::Bytes;
use landbridge_demo::layer7::policy;
use landbridge_lab::requirement::{Requirement, interop, met};
use landbridge_lab::{Flags, Host, Process, wait_until};
use serde_json::json;
use tonic::transport::server::{Server, TcpIncoming};

use super::L7Scene;
use super::gateway::gateway;
use super::mtls::required;

/// The servers run in cluster b, behind a global service. Their clients are in cluster a.
const SERVER_PODS: [&str; 2] = ["web-b1", "web-b2"];
const CLIENT_POD: &str = "client-a1";
const SERVER_PORT: u16 = 9300;
const SERVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 96, 200, 3);

/// The proxy also speaks HTTP/1.1 at the same port, and so answers an invalid preface with the status 400.
const INVALID_PREFACE: &str = "Sends invalid connection preface";

/// The cases of <https://github.com/grpc/grpc/blob/master/doc/interop-test-descriptions.md> that need neither credentials of
/// Google Cloud nor a load balancer in the client.
const GRPC_CASES: [&str; 14] = [
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
    "status_code_and_message",
    "special_status_message",
    "custom_metadata",
    "unimplemented_method",
    "unimplemented_service",
];

#[derive(Clone, Copy, Debug)]
enum Mode {
    IngressRules,
    LoadBalancing,
    Gateway,
    Mtls,
}

/// Where a client runs, and what it calls.
struct Path {
    client: &'static str,
    target: SocketAddr,
}

impl L7Scene {
    /// Puts the proxy in front of the server in one mode only, and waits until the nodes use it.
    fn switch_to(&self, mode: Mode) -> Path {
        let port = json!([{"port": SERVER_PORT.to_string()}]);
        let server_policy = match mode {
            Mode::IngressRules => {
                let to_ports = json!([{"ports": port, "rules": {"http": [{}]}}]);
                policy("web", "ingress", &to_ports)
            }
            Mode::Mtls => required("web", "ingress", &json!([{"ports": port}])),
            Mode::LoadBalancing | Mode::Gateway => {
                policy("web", "ingress", &json!([{"ports": port}]))
            }
        };
        self.mesh
            .b
            .apply("interop-policy.yaml", &server_policy)
            .unwrap();
        self.declare_service(matches!(mode, Mode::LoadBalancing));

        let why = |target: &str| format!("why a/shop/{CLIENT_POD} {target}:{SERVER_PORT}");
        match mode {
            Mode::IngressRules => {
                for pod in SERVER_PODS {
                    self.expect(&why(&format!("b/shop/{pod}")), "the proxy allows");
                }
            }
            Mode::LoadBalancing => {
                self.expect(&why("shop/interop"), "for each request");
            }
            Mode::Mtls => {
                for pod in SERVER_PODS {
                    self.wait_for_mtls(CLIENT_POD, (pod, SERVER_PORT), true);
                }
            }
            Mode::Gateway => {
                self.declare_gateway();
                return Path {
                    client: "wan",
                    target: gateway(80)[0],
                };
            }
        }
        Path {
            client: CLIENT_POD,
            target: (SERVICE_ADDRESS, SERVER_PORT).into(),
        }
    }

    fn declare_service(&self, has_l7_load_balancing: bool) {
        let mut annotations = json!({"service.cilium.io/global": "true"});
        if has_l7_load_balancing {
            annotations["service.cilium.io/lb-l7"] = "enabled".into();
        }
        let mut service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "interop", "namespace": "shop", "annotations": annotations},
            "spec": {
                "selector": {"app": "web"},
                "ports": [{"name": "h2", "port": SERVER_PORT, "appProtocol": "kubernetes.io/h2c"}],
            },
        });
        self.mesh
            .b
            .apply("interop.yaml", &service.to_string())
            .unwrap();

        service["spec"]["selector"] = json!({"app": "only-in-cluster-b"});
        service["spec"]["clusterIP"] = json!(SERVICE_ADDRESS);
        self.mesh
            .a
            .apply("interop.yaml", &service.to_string())
            .unwrap();
    }

    fn declare_gateway(&self) {
        let gateway = json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "Gateway",
            "metadata": {"name": "door", "namespace": "shop"},
            "spec": {
                "gatewayClassName": "landbridge",
                "addresses": [{"value": gateway(80)[0].ip()}],
                "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
            },
        });
        let route = json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "HTTPRoute",
            "metadata": {"name": "interop", "namespace": "shop"},
            "spec": {
                "parentRefs": [{"name": "door"}],
                "rules": [{"backendRefs": [{"name": "interop", "port": SERVER_PORT}]}],
            },
        });
        self.mesh
            .a
            .apply("gateway.yaml", &format!("{gateway}\n---\n{route}"))
            .unwrap();

        // The address moves until all nodes serve the Gateway, which would end the connections of a test.
        for node in ["a1", "a2"] {
            let command =
                format!("why a/shop/client-{node} shop/landbridge-gateway-door:80 --http GET+/");
            self.expect(&command, &format!("shop/door.gateway.{node}"));
        }
    }

    /// Runs a program of `tests/interop` on the client's host.
    fn run_client(&self, path: &Path, program: &str, arguments: &[String]) -> Output {
        let mut command = self.host(path.client).command("timeout").unwrap();
        command
            .arg("5m")
            .arg(interop(program).unwrap())
            .args(arguments);
        command.output().unwrap()
    }

    fn run_h2spec(&self, path: &Path) -> String {
        let arguments = [
            format!("--host={}", path.target.ip()),
            format!("--port={}", path.target.port()),
            "--timeout=5".to_owned(),
        ];
        String::from_utf8(self.run_client(path, "h2spec", &arguments).stdout).unwrap()
    }

    fn run_grpc_case(&self, path: &Path, case: &str) -> Result<(), String> {
        let arguments = [
            format!("--server_host={}", path.target.ip()),
            format!("--server_port={}", path.target.port()),
            format!("--test_case={case}"),
        ];
        let output = self.run_client(path, "client", &arguments);
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }
}

fn start(stem: &str) -> Option<L7Scene> {
    if !met(&[Requirement::Interop]) {
        return None;
    }
    L7Scene::start(stem, Flags::default(), "")
}

/// h2spec needs a body in each response. Its cases about open streams also need a server that waits for the whole request.
async fn serve_http(listener: TcpListener) {
    listener.set_nonblocking(true).unwrap();
    let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
    let app: Router = Router::new().fallback(|_: Bytes| async { "a response with a body" });
    let mut server = Server::builder().accept_http1(true);
    let router = server.add_routes(app.into());
    router.serve_with_incoming(incoming).await.unwrap();
}

fn start_grpc_server(host: &Host) -> Process {
    let mut command = host.command(interop("server").unwrap()).unwrap();
    command.arg(format!("--port={SERVER_PORT}"));
    let server = host.spawn("interop-server", command).unwrap();
    wait_until("the server to listen", || {
        let connected = host.inside(|| TcpStream::connect(("127.0.0.1", SERVER_PORT)));
        connected.unwrap().map_err(|_| server.log())
    });
    server
}

mod full {
    use super::*;

    #[test]
    fn h2spec_passes_through_the_proxy() {
        let Some(scene) = start("h2spec") else {
            return;
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        for pod in SERVER_PODS {
            runtime.spawn(serve_http(scene.listen(pod, SERVER_PORT)));
        }

        let mut failures = Vec::new();
        for mode in [Mode::IngressRules, Mode::LoadBalancing, Mode::Gateway] {
            let path = scene.switch_to(mode);
            scene.wait_for(path.client, path.target, "GET /", 200);

            let report = scene.run_h2spec(&path);
            let summary = report.lines().last().unwrap_or_default();
            println!("{mode:?}: {summary}");
            let details = report.split_once("Failures:").map_or("", |(_, rest)| rest);
            let expected_failures = usize::from(details.contains(INVALID_PREFACE));
            if !summary.ends_with(&format!(" {expected_failures} failed")) {
                failures.push(format!("{mode:?}: {summary}{details}"));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    #[test]
    fn grpc_interop_tests_pass_through_the_proxy() {
        let Some(scene) = start("grpcinterop") else {
            return;
        };
        let _servers = SERVER_PODS.map(|pod| start_grpc_server(&scene.host(pod)));

        let mut failures = Vec::new();
        for mode in [
            Mode::IngressRules,
            Mode::LoadBalancing,
            Mode::Gateway,
            Mode::Mtls,
        ] {
            let path = scene.switch_to(mode);
            wait_until(&format!("a first call with {mode:?}"), || {
                scene.run_grpc_case(&path, "empty_unary")
            });

            for case in GRPC_CASES {
                if let Err(error) = scene.run_grpc_case(&path, case) {
                    failures.push(format!("{mode:?}, {case}: {error}"));
                }
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}
