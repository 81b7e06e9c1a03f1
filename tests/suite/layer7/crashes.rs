//! The agent, the proxy and WireGuard of a node die or hang.

use std::net::SocketAddr;
use std::time::Duration;

use landbridge_demo::layer7::{Client, start_successor};
use landbridge_lab::{Flags, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use super::L7Scene;
use super::gateway::gateway;
use crate::scene::CommandOutput;

const AGENT: &str = "landbridge-agent";
const PROXY: &str = "landbridge-proxy";
const WIREGUARD: &str = "landbridge-wireguard";
/// A client outside of the mesh.
const OUTSIDE: &str = "wan";
const NODES: [&str; 3] = ["a1", "a2", "a3"];
/// Clients on the first two nodes. The third node has no pods.
const CLIENT_PODS: [&str; 2] = ["client-a1", "client-a2"];
/// A suspended proxy accepts connections, and never responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

impl L7Scene {
    fn wait_for_exit(&self, node: &str, pid: u32) {
        let host = self.host(node);
        wait_until(&format!("process {pid} to end"), || {
            !host.processes().contains(&pid)
        });
    }

    /// Sends a request to the Gateway, and returns the index in [`NODES`] of the node that has served it.
    fn serving_node(&self, from: &str, to: SocketAddr) -> Option<usize> {
        let mut client = Client::connect(&self.host(from), to).ok()?;
        let stream = client.0.get_ref();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();

        let response = client.ask("GET /shop").ok()?;
        let gateway_address = response.header("client")?;
        ["10.1.1.", "10.1.2.", "10.1.3."]
            .iter()
            .position(|pod_cidr| gateway_address.starts_with(pod_cidr))
    }

    #[track_caller]
    fn wait_until_served_by(&self, node: usize, from: &str, to: SocketAddr) {
        wait_until(&format!("{} to serve {from} at {to}", NODES[node]), || {
            self.serving_node(from, to) == Some(node)
        });
    }

    /// Checks that a client that has to resolve the Gateway's address always reaches the same node.
    #[track_caller]
    fn assert_only_answer_is_from(&self, node: usize, to: SocketAddr) {
        for _ in 0..10 {
            self.forget_neighbours();
            assert_eq!(self.serving_node(OUTSIDE, to), Some(node), "{to}");
        }
    }

    /// Counts how often any node has taken the IP address of `to`.
    fn count_takeovers(&self, to: SocketAddr) -> usize {
        let address = to.ip().to_string();
        self.mesh
            .a
            .agent_logs()
            .lines()
            .filter(|line| line.contains("load balancer address taken") && line.contains(&address))
            .count()
    }

    fn forget_neighbours(&self) {
        let flushed = self.host(OUTSIDE).run("ip", ["neighbour", "flush", "all"]);
        assert!(flushed.unwrap().status.success());
    }

    #[track_caller]
    pub(super) fn wait_until_status_lacks(&self, text: &str) {
        wait_until(&format!("status without {text:?}"), || {
            let CommandOutput { code, text: output } = self.clusterctl("status a");
            let has_responded = matches!(code, Some(0 | 3));
            if has_responded && !output.contains(text) {
                Ok(())
            } else {
                Err(output)
            }
        });
    }
}

mod full {
    use super::*;

    #[test]
    fn status_counts_crashes_but_not_upgrades_and_clean_stops() {
        let flags = Flags {
            agents: &["--wireguard=user-space"],
            ..Flags::default()
        };
        let Some(mut scene) = L7Scene::start("crashes", flags, "") else {
            return;
        };
        scene.open_gateway(&[]);
        let [to, _] = gateway(80);
        scene.wait_until_served_by(0, "client-a1", to);

        // An upgrade leaves the first proxy draining a WebSocket. Then its successor crashes.
        let first = scene.pid_of("a1", PROXY);
        let mut socket = scene.connect("client-a1", to);
        let upgrade = "GET /shop|Connection: Upgrade|Upgrade: websocket";
        assert_eq!(socket.ask(upgrade).unwrap().status(), 101);
        let mut successor = start_successor(&scene.host("a1"), None, &["--supervised"]).unwrap();
        wait_until("the successor to take over", || {
            successor.log().contains("proxy started")
        });
        scene.wait_until_status_lacks("crashed");
        // While it is suspended, the draining proxy cannot exit by itself in the moment without a
        // successor.
        send_signal(first, Signal::STOP);
        successor.kill().unwrap();
        scene.expect("status a", "node a1: landbridge-proxy crashed or hung once");
        scene.wait_until_served_by(0, "client-a1", to);
        assert!(
            scene.host("a1").processes().contains(&first),
            "the agent should leave a draining proxy alone"
        );

        // Neither a kill at the end of a drain nor a clean stop counts, but a hang does.
        send_signal(first, Signal::KILL);
        scene.wait_for_exit("a1", first);
        let stopped = scene.pid_of("a1", PROXY);
        send_signal(stopped, Signal::TERM);
        scene.wait_for_exit("a1", stopped);
        scene.wait_until_served_by(0, "client-a1", to);
        let hanging = scene.pid_of("a1", PROXY);
        send_signal(hanging, Signal::STOP);
        scene.wait_for_exit("a1", hanging);
        scene.wait_until_served_by(0, "client-a1", to);
        scene.expect("status a", "landbridge-proxy crashed or hung 2 times");

        // The third crash happens while no agent runs.
        for program in [AGENT, PROXY] {
            send_signal(scene.pid_of("a1", program), Signal::KILL);
        }
        scene.mesh.a.restart_agent(0).unwrap();
        scene.expect("check a", "landbridge-proxy crashed or hung 3 times");

        send_signal(scene.pid_of("a2", WIREGUARD), Signal::KILL);
        scene.expect(
            "status a",
            "node a2: landbridge-wireguard crashed or hung once",
        );
    }

    #[test]
    fn an_agent_replaces_hanging_programs_that_it_has_not_started() {
        let flags = Flags {
            agents: &["--wireguard=user-space"],
            ..Flags::default()
        };
        let Some(mut scene) = L7Scene::start("hangs", flags, "") else {
            return;
        };
        scene.open_gateway(&[]);
        let [to, _] = gateway(80);
        scene.wait_until_served_by(0, "client-a1", to);
        let pids = [PROXY, WIREGUARD].map(|program| scene.pid_of("a1", program));
        scene.mesh.a.restart_agent(0).unwrap();

        for pid in pids {
            send_signal(pid, Signal::STOP);
            scene.wait_for_exit("a1", pid);
            scene.wait_until_served_by(0, "client-a1", to);
        }
        scene.wait_until_status_lacks("does not respond");
    }

    #[test]
    fn the_address_of_a_gateway_leaves_a_node_without_agent_and_proxy() {
        let Some(mut scene) = L7Scene::start("gwdead", Flags::default(), "") else {
            return;
        };
        scene.open_gateway(&[]);
        // The addresses move until all nodes serve the Gateway.
        scene.expect("bpf ipcache list a/a1", "door.gateway.a3");
        scene.pid_of("a3", PROXY);

        for to in gateway(80) {
            for fault in [Signal::KILL, Signal::STOP] {
                for (index, pod) in CLIENT_PODS.iter().enumerate() {
                    scene.wait_until_served_by(index, pod, to);
                }
                scene.wait_until_status_lacks("Gateway");
                let owner = wait_until("the owner", || scene.serving_node(OUTSIDE, to));
                let agent = scene.pid_of(NODES[owner], AGENT);
                let proxy = scene.pid_of(NODES[owner], PROXY);

                // Without the agent alone, the address and the open connections stay.
                let mut open = scene.connect(OUTSIDE, to);
                assert_eq!(open.ask("GET /shop").unwrap().status(), 200);
                send_signal(agent, fault);
                scene.expect(
                    "status a",
                    "serves it only as long as its proxy keeps running",
                );
                scene.assert_only_answer_is_from(owner, to);
                assert_eq!(open.ask("GET /shop").unwrap().status(), 200);

                let earlier_takeovers = scene.count_takeovers(to);
                send_signal(proxy, fault);
                let standby = wait_until("another node to serve the address", || {
                    scene
                        .serving_node(OUTSIDE, to)
                        .filter(|node| *node != owner)
                });
                scene.assert_only_answer_is_from(standby, to);
                let takeover = format!("node {} has taken over {}", NODES[standby], to.ip());
                assert!(
                    scene
                        .expect("status a", &takeover)
                        .contains("Gateway shop/door")
                );
                assert_eq!(
                    scene.count_takeovers(to),
                    earlier_takeovers + 1,
                    "the standby should keep {to} once it has taken it"
                );

                if fault == Signal::KILL {
                    // On the dead node, connection retries take a pod to another node.
                    for pod in CLIENT_PODS {
                        wait_until(&format!("the Gateway to serve {pod}"), || {
                            scene.serving_node(pod, to)
                        });
                    }
                    scene.mesh.a.restart_agent(owner).unwrap();
                } else {
                    // The standby gives the address back, although the owner still has no agent.
                    send_signal(proxy, Signal::CONT);
                    scene.wait_until_status_lacks("has taken over");
                    scene.assert_only_answer_is_from(owner, to);
                    send_signal(agent, Signal::CONT);
                }
                scene.wait_until_status_lacks("Gateway");
                scene.wait_until_served_by(owner, OUTSIDE, to);
                println!(
                    "{to}, {fault:?}: from {} to {} and back",
                    NODES[owner], NODES[standby]
                );
            }
        }
    }
}
