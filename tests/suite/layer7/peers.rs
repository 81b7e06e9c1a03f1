//! Programs of other projects as clients, as servers, and as a second opinion.

use std::net::SocketAddr;
use std::process::Command;

use fastrand::Rng;
use landbridge_demo::layer7::{Client, policy, script, start_envoy, start_kafka};
use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Flags, wait_until};
use serde_json::{Value, json};

use super::{L7Scene, PORT, http};

fn start(stem: &str, requirement: Requirement) -> Option<L7Scene> {
    met(&[requirement]).then(|| L7Scene::start(stem, Flags::default(), ""))?
}

#[track_caller]
fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [text, errors] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{command:?}:\n{text}\n{errors}");
    text
}

fn pick<'a>(random: &mut Rng, choices: &'a str) -> &'a str {
    random
        .choice(choices.split(',').collect::<Vec<_>>())
        .unwrap()
}

fn any_rule(random: &mut Rng) -> Value {
    let mut rule = json!({});
    for (field, choices) in [
        (
            "path",
            r"/,/a,/a/?,/a.*,/a/.*,^/a$|/b,/[ab]+(/[^/]*)?,(?i)/A.*,.*\.txt,/a\?x=\d+,/\w+/b.*,/a%20b.*,[[:alpha:]/]+,a",
        ),
        ("method", "GET,GET|POST,P.*,get,.*E.*"),
        ("host", r"web,web(:\d+)?,.*\.example,WEB"),
    ] {
        if random.u8(..10) < if field == "path" { 9 } else { 3 } {
            rule[field] = pick(random, choices).into();
        }
    }
    if random.u8(..4) == 0 {
        rule["headers"] = json!([random.choice(["X-A", "x-a: 1", "X-A: 1,2", "X-B: a b"])]);
    }
    rule
}

fn any_request(random: &mut Rng) -> String {
    let mut segments: Vec<_> = (0..random.usize(1..5))
        .map(|_| pick(random, "a,a,a,b,A,,.,..,%2e,%2E%2e,%61,a%20b,c.txt,.a,a;b"))
        .collect();
    // Envoy does not merge the slashes of a path that has nothing else.
    if segments.contains(&"")
        && !segments
            .last()
            .is_some_and(|last| last.contains(['a', 'b', 'c', 'A']))
    {
        segments.extend(["b", ""]);
    }
    let (method, query) = (
        pick(random, "GET,GET,POST,PUT,DELETE"),
        pick(random, ",,,?x=1,?x=/../a,?"),
    );
    let (host, headers) = (
        pick(random, "web,web,web:80,a.example,WEB"),
        pick(random, ",|X-A: 1,|x-a: 1|X-A: 2,|X-B: a b,|X-A: 3|X-B: a"),
    );
    format!(
        "{method} /{}{query}|Host: {host}{headers}",
        segments.join("/")
    )
}

mod full {
    use super::*;

    #[test]
    fn curl_and_grpc_work_across_clusters() {
        let Some(scene) = start("l7grpc", Requirement::Layer7) else {
            return;
        };
        let _server = scene.host("web-b1").spawn("grpc", {
            let mut command = script(&scene.host("web-b1"), "grpc_peer.py").unwrap();
            command.arg("serve");
            command
        });
        let rules = json!([
            {"ports": [{"port": "http"}], "rules": {"http": [{"path": "/public"}]}},
            {"ports": [{"port": "50051"}], "rules": {"http": [{"method": "POST", "path": "/shop.Cart/(Echo|Fail|Chat|Endless)"}]}},
        ]);
        scene
            .mesh
            .b
            .apply("ingress.yaml", &policy("web", "ingress", &rules))
            .unwrap();
        let (client, address) = (scene.host("client-a1"), scene.pod("web-b1").address());
        scene.wait_for("client-a1", (address, 8080).into(), "GET /", 403);
        let upload = scene.mesh.lab.data().join("upload");
        std::fs::write(&upload, vec![0; 500_000]).unwrap();
        for flags in [
            "--http1.0",
            "--http1.1",
            "--http2",
            "--http2-prior-knowledge",
            "--head",
            &format!("--data-binary @{}", upload.display()),
        ] {
            for (path, status) in [("public", "200"), ("admin", "403")] {
                let mut curl = client.command("curl").unwrap();
                curl.args([
                    "-sS",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{http_code}",
                    &format!("http://{address}:8080/{path}"),
                ])
                .args(flags.split(' '));
                assert_eq!(output_of(&mut curl), status, "{flags} {path}");
            }
        }
        wait_until("the server", || {
            Client::connect(&scene.host("b1"), (address, 50_051).into()).is_ok()
        });
        assert_eq!(
            output_of(
                script(&client, "grpc_peer.py")
                    .unwrap()
                    .args(["call", &format!("{address}:50051")])
            ),
            "Echo: True\nSecret: PERMISSION_DENIED Access denied {}\nFail: NOT_FOUND no such thing {'reason': 'test'}\nChat: 1000\n\
             Endless: DEADLINE_EXCEEDED\nfailures during GOAWAY: []\n"
        );
    }

    #[test]
    fn three_clients_of_kafka_work_across_clusters() {
        let Some(scene) = start("l7kafka", Requirement::Layer7) else {
            return;
        };
        let (broker, client) = (scene.pod("web-b1"), scene.host("client-a1"));
        let rules = json!([{"ports": [{"port": "9092"}, {"port": "9094"}], "rules": {"kafka": [
            {"role": "produce", "topic": "payments"},
            {"role": "consume", "topic": "payments", "apiVersion": "*"},
            {"role": "consume", "topic": "orders"},
        ]}}]);
        scene
            .mesh
            .b
            .apply("ingress.yaml", &policy("web", "ingress", &rules))
            .unwrap();
        let _broker = start_kafka(broker, broker.address(), scene.mesh.lab.data()).unwrap();
        for (file, library) in [
            ("kafka_clients.py", Some("librdkafka")),
            ("kafka_clients.py", Some("kafka-python")),
            ("Client.java", None),
        ] {
            assert_eq!(
                output_of(
                    script(&client, file)
                        .unwrap()
                        .args(library)
                        .arg(broker.address().to_string())
                ),
                "payments: ok\nsecret: denied\nnew: denied\norders: denied\ntopics: orders payments\ngroup: ok\ntransaction: ok\nsasl: ok denied\n",
                "{file} {library:?}"
            );
        }
        assert!(
            !scene.mesh.lab.data().join("kafka/new-0").exists(),
            "a denied request has created a topic"
        );
        scene.expect(
            "observe b --protocol kafka --verdict DROPPED",
            "topic 'orders'), not allowed by CiliumNetworkPolicy shop/web-ingress",
        );
        let is_denial = |line: &str| {
            line.starts_with("hubble_kafka_requests_total{topic=\"orders\",api_key=\"produce\"")
                && line.contains("\"29\"")
        };
        wait_until("the metric", || scene.metrics("b1").lines().any(is_denial));
    }

    #[test]
    fn envoy_has_the_same_verdicts() {
        let Some(mut scene) = start("l7envoy", Requirement::Layer7) else {
            return;
        };
        let mut random = Rng::with_seed(47);
        let lists: Vec<Vec<Value>> = (0..20)
            .map(|_| {
                (0..random.usize(1..5))
                    .map(|_| any_rule(&mut random))
                    .collect()
            })
            .collect();
        let listeners: Vec<_> = (9100..).zip(lists.iter().map(Vec::as_slice)).collect();
        let _envoy = start_envoy(
            &scene.host("web-a2"),
            &listeners,
            scene.at("web-a1"),
            scene.mesh.lab.data(),
        )
        .unwrap();
        let ports = listeners.iter().map(
            |(port, rules)| json!({"ports": [{"port": port.to_string()}], "rules": {"http": rules}}),
        );
        scene
            .mesh
            .b
            .apply("ingress.yaml", &policy("web", "ingress", &ports.collect()))
            .unwrap();
        for (port, _) in &listeners {
            scene.serve("web-b1", *port);
        }

        let client = scene.host("client-a1");
        let mut allowed = 0;
        scene.wait_for(
            "client-a1",
            (scene.pod("web-b1").address(), 9100).into(),
            "GET /|Host: one|Host: other",
            400,
        );
        for (port, rules) in &listeners {
            // Envoy normalizes every path. A rule without a path lets the proxy pass it unchanged.
            let normalizes_paths = rules.iter().all(|rule| rule["path"].is_string());

            let [mut ours, mut envoy] = ["web-b1", "web-a2"].map(|pod| {
                wait_until(pod, || {
                    Client::connect(&client, SocketAddr::new(scene.pod(pod).address(), *port))
                })
            });
            for _ in 0..250 {
                let request = any_request(&mut random);
                let [found, expected] = [&mut ours, &mut envoy].map(|client| {
                    let response = client.ask(&request).unwrap();
                    (
                        response.status(),
                        response
                            .body
                            .lines()
                            .next()
                            .filter(|_| response.status() == 200 && normalizes_paths)
                            .map(str::to_owned),
                    )
                });
                assert_eq!(found, expected, "{request} with {}", json!(rules));
                allowed += usize::from(found.0 == 200);
            }
        }
        assert!(
            (500..4500).contains(&allowed),
            "{allowed} of 5,000 requests were allowed"
        );
    }

    #[test]
    fn hubble_shows_requests() {
        let Some(scene) = start("l7hubble", Requirement::Hubble) else {
            return;
        };
        scene
            .mesh
            .a
            .apply(
                "ingress.yaml",
                &policy("web", "ingress", &http(&json!([{"path": "/public"}]))),
            )
            .unwrap();
        scene.wait_for("client-b1", scene.at("web-a1"), "GET /admin?secret", 403);
        scene.wait_for("client-b1", scene.at("web-a1"), "GET /public", 200);
        let node = scene.host("a1");
        let server = format!(
            "unix://{}",
            node.data_folder().unwrap().join("hubble.sock").display()
        );
        for (flags, text, other) in [
            (
                "--protocol http --verdict DROPPED",
                "http-request DROPPED (HTTP/1.1 GET http://web/admin)",
                "public",
            ),
            (
                "--http-status 200",
                &format!("<- shop/web-a1:{PORT}"),
                "admin",
            ),
            (
                "--http-path ^/public$",
                "http-response FORWARDED (HTTP/1.1 200",
                "admin",
            ),
            (
                "--http-method GET -o json",
                r#""policy_log":["any method /public"]"#,
                "secret",
            ),
        ] {
            wait_until(text, || {
                let mut command = node.command(hubble("hubble").unwrap()).unwrap();
                let flows = output_of(
                    command
                        .args(["observe", "--server", &server])
                        .args(flags.split(' ')),
                );
                if flows.contains(text) && !flows.contains(other) {
                    Ok(())
                } else {
                    Err(flows)
                }
            });
        }
    }
}
