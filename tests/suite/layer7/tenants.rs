//! Routes and redirections apply to the pods that have them, and to no others.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use landbridge_demo::layer7::{Client, policy};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, Host, wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use super::{L7Scene, http};

/// Sends a request from a process of the pod, to which the socket programs apply. Returns the response.
fn request(pod: &Host, to: SocketAddr) -> String {
    let ip = to.ip();
    let port = to.port();
    let script = format!(
        r"exec 3<>/dev/tcp/{ip}/{port}; printf 'GET / HTTP/1.1\r\nHost: db\r\nConnection: close\r\n\r\n' >&3; cat <&3"
    );
    let output = pod.run("timeout", ["10", "bash", "-c", &script]).unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A server that does not speak HTTP, so that no proxy can pass its answer on unnoticed.
fn answer(mut stream: TcpStream, text: &str) -> io::Result<()> {
    stream.write_all(text.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new()).map(drop)
}

impl L7Scene {
    /// Creates the Service `bank/db`, whose two ports lead to one such server. Returns its first frontend.
    fn start_database(&mut self) -> SocketAddr {
        let listener = self.listen("web-a2", 3306);
        self.fixture
            .servers
            .accept(listener, |stream| answer(stream, "database"))
            .unwrap();

        let metadata = json!({"namespace": "bank", "name": "db"});
        let ports = json!([{"name": "one", "port": 1}, {"name": "two", "port": 2}]);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"clusterIP": "10.96.0.77", "ports": ports}});
        let subset = json!({
            "addresses": [{"ip": self.pod("web-a2").address()}],
            "ports": [{"name": "one", "port": 3306}, {"name": "two", "port": 3306}],
        });
        let endpoints = json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": [subset]});
        self.mesh
            .a
            .apply("db", &format!("{service}\n---\n{endpoints}"))
            .unwrap();

        let frontend = "10.96.0.77:1".parse().unwrap();
        self.wait_for_answer("client-a1", frontend, "database");
        frontend
    }

    #[track_caller]
    fn wait_for_answer(&self, pod: &str, to: SocketAddr, text: &str) {
        wait_until(&format!("{text:?} from {to} in {pod}"), || {
            let answer = request(&self.host(pod), to);
            if answer.contains(text) {
                Ok(())
            } else {
                Err(answer)
            }
        });
    }
}

#[test]
fn a_consumer_route_changes_only_the_connections_of_its_namespace() {
    let Some(mut scene) = L7Scene::start("consumers", Flags::default(), "") else {
        return;
    };
    let first_port = scene.start_database();
    let second_port = SocketAddr::new(first_port.ip(), 2);
    let route = |namespace: &str, port: u16| {
        let parent = json!({"group": "", "kind": "Service", "namespace": "bank", "name": "db", "port": port});
        let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": format!("{namespace}.example")}});
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "HTTPRoute",
            "metadata": {"namespace": namespace, "name": format!("port-{port}")},
            "spec": {"parentRefs": [parent], "rules": [{"filters": [redirect]}]},
        })
    };

    // The clients are in `shop`. Both routes are in one file, so the effect of one shows that the other is there, too.
    for (owner, answer) in [
        ("aaa", "database"),
        ("bank", "bank.example"),
        ("shop", "shop.example"),
    ] {
        let routes = format!("{}\n---\n{}", route(owner, 1), route("shop", 2));
        scene.mesh.a.apply("routes", &routes).unwrap();
        scene.wait_for_answer("client-a1", second_port, "shop.example");
        scene.wait_for_answer("client-a1", first_port, answer);
    }

    scene.mesh.a.delete("routes").unwrap();
    scene.wait_for_answer("client-a1", second_port, "database");
}

#[test]
fn the_rules_of_a_sidecar_see_the_address_of_the_service() {
    if !met(&[Requirement::Firewall]) {
        return;
    }
    let Some(mut scene) = L7Scene::start("sidecars", Flags::default(), "") else {
        return;
    };
    let frontend = scene.start_database();

    let redirect = "-t nat -A OUTPUT -p tcp -d 10.96.0.77 --dport 1 -j REDIRECT --to-ports 7777";
    let chain =
        "type nat hook output priority 0; ip daddr 10.96.0.77 tcp dport 1 redirect to 7777;";
    for (pod, command) in [
        ("client-a1", format!("iptables-legacy {redirect}")),
        ("client-a2", format!("iptables-nft {redirect}")),
        (
            "web-a1",
            format!("nft 'table inet mesh {{ chain out {{ {chain} }}; }}'"),
        ),
    ] {
        let listener = scene.listen(pod, 7777);
        scene
            .fixture
            .servers
            .accept(listener, |stream| answer(stream, "sidecar"))
            .unwrap();
        let output = scene.host(pod).run("sh", ["-c", &command]).unwrap();
        assert!(output.status.success(), "{command}: {output:?}");

        scene.wait_for_answer(pod, frontend, "sidecar");
        scene.wait_for_answer(pod, SocketAddr::new(frontend.ip(), 2), "database");
    }
}

#[test]
fn status_names_the_pod_or_namespace_that_exhausts_a_proxy_quota() {
    let Some(scene) = L7Scene::start("quota", Flags::default(), "") else {
        return;
    };
    let server = scene.at("web-a2");
    for app in ["client", "web"] {
        let policy = policy(app, "egress", &http(&json!([{"path": "/public"}])));
        scene.mesh.a.apply(app, &policy).unwrap();
        scene.wait_for(&format!("{app}-a1"), server, "GET /admin", 403);
    }

    // With few file descriptors, the quotas are small enough to be reached quickly.
    let proxy = scene.pid_of("a1", "landbridge-proxy");
    let limit = Rlimit {
        current: Some(300),
        maximum: Some(300),
    };
    prlimit(Pid::from_raw(proxy.cast_signed()), Resource::Nofile, limit).unwrap();

    let first_pod = format!("{} in namespace shop", scene.pod("client-a1").address());
    let mut open_connections = Vec::new();
    for (pod, owner) in [
        ("client-a1", first_pod.as_str()),
        ("web-a1", "namespace shop"),
    ] {
        while let Ok(mut client) = Client::connect(&scene.host(pod), server)
            && client.ask("GET /public").is_ok()
        {
            open_connections.push(client);
        }
        scene.expect(
            "status a",
            &format!("refuses outgoing connections of {owner},"),
        );
    }

    drop(open_connections);
    scene.wait_for("client-a1", server, "GET /public", 200);
    scene.wait_until_status_lacks("quota");
}
