//! Partial outages: what clients get, and whether `status` and `drain` say the same.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, SystemTime};

use landbridge_demo::{Load, Outage, Requests};
use landbridge_lab::{Host, Impairment, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};

use crate::scene::{Scene, start_connected_mesh};

type OutageScene = Scene<WebClient>;

/// A client in cluster a that calls the web service all the time.
struct WebClient {
    load: Load,
    web: SocketAddr,
}

impl OutageScene {
    fn start(stem: &str) -> Option<Self> {
        let mesh = start_connected_mesh(stem)?;
        let web = mesh.web_service("a").unwrap()[0];
        let load = mesh
            .start_load(mesh.a.pod("client-a1").unwrap().host(), web)
            .unwrap();
        let scene = Self {
            fixture: WebClient { load, web },
            mesh,
        };
        scene.wait_until_healthy();
        Some(scene)
    }

    fn client(&self) -> &Host {
        self.pod("client-a1").host()
    }

    /// Returns the next 100 requests.
    fn next_requests(&self) -> Requests {
        let begin = SystemTime::now();
        let enough = |seen: &Requests| Some(seen.since(begin)).filter(|seen| seen.sent() >= 100);
        self.fixture
            .load
            .wait_until("100 requests", WAIT_TIMEOUT, enough)
            .unwrap()
    }

    fn wait_until_healthy(&self) {
        self.assert_exit("status --wait=1m", 0, "no problems found");
        let requests = self.next_requests();
        assert!(
            requests.failed() == 0 && requests.clusters().len() == 2,
            "{requests}"
        );
    }

    /// Waits until the status of cluster a has a problem with this code. Returns what it says about the web service.
    fn wait_for_problem(&self, code: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_until(&format!("problem {code}"), || {
            let status = self.mesh.status("a").unwrap();
            let has_code = status["problemCodes"]
                .as_array()
                .unwrap()
                .contains(&json!(code));
            let web = status["serviceHealth"][0].clone();
            if has_code && condition(&status) {
                Ok(web)
            } else {
                Err(format!("{} {web}", status["problems"]))
            }
        })
    }

    /// Begins an outage, and waits until the status shows it. Checks that the status and the client agree about its effect.
    fn compare(&self, outage: Outage, code: &str, is_shown: impl Fn(&Value) -> bool) -> Requests {
        let begin = SystemTime::now();
        outage.begin(&self.mesh).unwrap();
        self.wait_for_problem(code, is_shown);
        self.assert_exit("status a", 3, "problem");
        let expected = (outage != Outage::DeadNode).then_some("a");
        self.fixture
            .load
            .wait_until("no more errors", WAIT_TIMEOUT, |seen| {
                seen.time_to_settle(begin, expected, 100)
            })
            .unwrap();
        let requests = self.fixture.load.requests().unwrap().since(begin);
        println!("{}: {requests}", outage.text());
        requests
    }
}

fn link_to_b(status: &Value) -> &Value {
    status["links"]
        .as_array()
        .unwrap()
        .iter()
        .find(|link| link["cluster"] == "b")
        .unwrap()
}

fn ejected(status: &Value, cause: &str) -> usize {
    let all = status["serviceHealth"][0]["ejected"]
        .as_array()
        .into_iter()
        .flatten();
    all.filter(|backend| {
        backend["cluster"] == "b" && backend["cause"].as_str().unwrap().contains(cause)
    })
    .count()
}

/// A request whose handshake was complete when the outage began is lost.
const IN_FLIGHT: usize = 2;

mod full {
    use super::*;

    #[test]
    fn status_agrees_with_clients_while_backends_refuse() {
        let Some(scene) = OutageScene::start("refusing") else {
            return;
        };
        let requests = scene.compare(Outage::RefusingBackends, "M0505", |status| {
            ejected(status, "refuses") == 2
        });
        assert!(requests.failed() <= IN_FLIGHT, "{requests}");
        assert_eq!(
            scene.mesh.status("a").unwrap()["serviceHealth"][0]["failed"],
            0
        );

        scene.assert_exit("drain a --service shop/web", 6, "last healthy backends");
        // Now only the refusing backends are left.
        scene.assert_exit("drain a --force", 0, "");
        let web = scene.wait_for_problem("M0504", |status| {
            status["serviceHealth"][0]["failed"].as_u64() > Some(0)
        });
        let requests = scene.next_requests();
        assert_eq!(requests.failed(), requests.sent(), "{requests} {web}");
    }

    #[test]
    fn status_agrees_with_clients_in_each_outage() {
        let Some(scene) = OutageScene::start("outages") else {
            return;
        };
        scene.compare(Outage::HangingBackends, "M0505", |status| {
            ejected(status, "respond") == 2
        });
        for name in ["web-b1", "web-b2"] {
            scene.mesh.b.pod(name).unwrap().host().resume().unwrap();
        }
        scene.wait_until_healthy();

        scene.compare(Outage::LossyLink, "M0312", |status| {
            link_to_b(status)["lossy"].as_u64() > Some(0)
        });
        assert!(
            !scene.clusterctl("status a").text.contains("--mtu"),
            "the loss has nothing to do with the size"
        );
        scene.mesh.lab.link("b").unwrap().clear().unwrap();
        scene.wait_until_healthy();

        for (outage, paths) in [(Outage::DeadNode, 3), (Outage::DeadCluster, 6)] {
            let requests = scene.compare(outage, "M0306", |status| {
                link_to_b(status)["unreachable"] == paths
            });
            assert!(requests.failed() <= IN_FLIGHT, "{requests}");
            assert_eq!(
                scene.mesh.status("a").unwrap()["serviceHealth"][0]["failed"],
                0
            );
        }
    }

    #[test]
    fn a_drain_succeeds_only_if_all_clients_have_left() {
        let Some(mut scene) = OutageScene::start("drains") else {
            return;
        };
        // A third of these go to cluster b.
        let connect = |_| {
            scene
                .client()
                .inside(|| TcpStream::connect(scene.fixture.web))
                .unwrap()
                .unwrap()
        };
        let open: Vec<TcpStream> = (0..30).map(connect).collect();
        scene.assert_exit("disconnect a b", 6, "shop/vault");
        scene.assert_exit("drain b", 6, "shop/vault");
        scene.assert_exit(
            "drain b --force --reason upgrade --wait-idle --wait-timeout 5s",
            4,
            "shop/web",
        );
        assert_eq!(scene.next_requests().clusters(), ["a"].into());
        scene.assert_exit("status b", 0, "upgrade");
        scene.assert_exit(
            "drain b --force --wait-idle --close-after 0s --close-over 1s",
            0,
            "",
        );
        let is_closed = |mut stream: &TcpStream| {
            stream
                .set_read_timeout(Some(Duration::from_millis(10)))
                .unwrap();
            !stream
                .read(&mut [0])
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        };
        assert!((1..30).contains(&open.iter().filter(|stream| is_closed(stream)).count()));
        scene.assert_exit("undrain b", 0, "");
        scene.wait_until_healthy();

        // Each has the other as its substitute.
        let drain = |cluster| {
            scene
                .clusterctl(&format!("drain {cluster} --service shop/web"))
                .code
                .unwrap()
        };
        let codes = std::thread::scope(|scope| {
            ["a", "b"]
                .map(|name| scope.spawn(move || drain(name)))
                .map(|it| it.join().unwrap())
        });
        assert!(codes.contains(&6), "{codes:?}");
        for cluster in ["a", "b"] {
            scene.assert_exit(&format!("undrain {cluster} --service shop/web"), 0, "");
        }

        wait_until("both clusters to answer", || {
            scene.next_requests().clusters().len() == 2
        });
        let node = scene.mesh.lab.host("a1").unwrap();
        let agent = rustix::process::Pid::from_raw(
            node.find_process("landbridge-agent").unwrap().cast_signed(),
        )
        .unwrap();
        rustix::process::kill_process(agent, rustix::process::Signal::KILL).unwrap();
        scene.assert_exit(
            "drain b --service shop/web --wait --wait-timeout 3s",
            5,
            "a/a1",
        );
        assert_eq!(scene.next_requests().clusters().len(), 2);
        // Without its agent, the node still tries other backends.
        scene
            .mesh
            .lab
            .link("b")
            .unwrap()
            .set_both(Impairment::CUT)
            .unwrap();
        let requests = scene.next_requests();
        assert!(
            requests.failed() == 0 && requests.clusters().len() == 1,
            "{requests}"
        );
        scene.mesh.lab.link("b").unwrap().clear().unwrap();
        scene.mesh.a.restart_agent(0).unwrap();
        // The guard refuses until cluster b reaches a again.
        wait_until("the drain to be confirmed", || {
            scene.clusterctl("drain b --service shop/web --wait").code == Some(0)
        });
        assert_eq!(scene.next_requests().clusters(), ["a"].into());
    }
}
