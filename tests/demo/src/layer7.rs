//! Policies with L7 policies, a plain client of HTTP, and the programs that `cargo xtask setup --full` installs for them.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use landbridge_lab::requirement::layer7_peers;
use landbridge_lab::{Host, Process, Programs, RunningPod, WAIT_TIMEOUT};
use serde_json::{Value, json};

/// Returns a policy for the pods with a label `app`. `to_ports` applies to the pods of the namespace in all clusters.
pub fn policy(app: &str, direction: &str, to_ports: &Value) -> String {
    let peers = if direction == "ingress" {
        "fromEndpoints"
    } else {
        "toEndpoints"
    };
    let everywhere = json!([{"matchExpressions": [{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}]}]);
    policy_with(
        app,
        direction,
        &json!([{peers: everywhere, "toPorts": to_ports}]),
    )
}

/// Likewise with any rules.
pub fn policy_with(app: &str, direction: &str, rules: &Value) -> String {
    let metadata = json!({"name": format!("{app}-{direction}"), "namespace": "shop"});
    let spec = json!({"endpointSelector": {"matchLabels": {"app": app}}, direction: rules});
    json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": metadata, "spec": spec})
        .to_string()
}

/// A connection for HTTP/1.1. It sends requests as they are.
#[derive(Debug)]
pub struct Client(pub BufReader<TcpStream>);

/// A request or a response with a `Content-Length`.
#[derive(Debug, Default)]
pub struct Message {
    pub head: String,
    pub body: String,
}

#[expect(clippy::missing_errors_doc, reason = "all fail if the connection does")]
impl Client {
    pub fn connect(from: &Host, to: SocketAddr) -> io::Result<Self> {
        let stream = from
            .inside(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT / 4))
            .map_err(io::Error::other)??;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends `METHOD TARGET`, with headers after each `|`.
    pub fn ask(&mut self, request: &str) -> io::Result<Message> {
        let (line, headers) = request.split_at(request.find('|').unwrap_or(request.len()));
        let host = if headers.contains("|Host:") {
            ""
        } else {
            "|Host: web"
        };
        self.send(
            format!("{line} HTTP/1.1{host}{headers}||")
                .replace('|', "\r\n")
                .as_bytes(),
        )
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<Message> {
        self.0.get_mut().write_all(bytes)?;
        self.read()
    }

    pub fn read(&mut self) -> io::Result<Message> {
        let mut message = Message::default();
        while !message.head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut message.head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let len = message
            .header("content-length")
            .and_then(|len| len.parse().ok())
            .unwrap_or_default();
        if self
            .0
            .by_ref()
            .take(len)
            .read_to_string(&mut message.body)? as u64
            != len
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(message)
    }
}

impl Message {
    /// 0 for a request.
    pub fn status(&self) -> u16 {
        self.head
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .unwrap_or_default()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers
            .find(|(own, _)| own.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }
}

/// Answers each request with itself, and names the client in a header. After an upgrade, it returns what it gets.
///
/// # Errors
/// At the end of the connection.
pub fn mirror(stream: TcpStream) -> io::Result<()> {
    let client = stream.peer_addr()?.ip().to_canonical();
    let mut connection = Client(BufReader::new(stream));
    loop {
        let (request, mut stream) = (connection.read()?, connection.0.get_ref().try_clone()?);
        if let Some(protocol) = request.header("upgrade") {
            stream.write_all(
                format!("HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n")
                    .as_bytes(),
            )?;
            return io::copy(&mut connection.0, &mut stream).map(drop);
        }
        let (status, body) = (
            request.header("status").unwrap_or("200"),
            format!("{}{}", request.head, request.body),
        );
        stream.write_all(
            format!(
                "HTTP/1.1 {status} OK\r\nClient: {client}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .as_bytes(),
        )?;
    }
}

/// Starts another proxy on a node, with the folder of the one that runs. Without a program, it is the one beside this.
///
/// # Errors
/// If it cannot be started.
pub fn start_successor(
    node: &Host,
    program: Option<&Path>,
    flags: &[&str],
) -> anyhow::Result<Process> {
    let own = Programs::beside_this()?.folder().join("landbridge-proxy");
    let mut command = node.command(program.unwrap_or(&own))?;
    command
        .arg("--dir")
        .arg(node.data_folder()?.join("proxy"))
        .args(flags);
    Ok(node.spawn("successor", command)?)
}

fn peers() -> anyhow::Result<PathBuf> {
    layer7_peers().context("Kafka and Envoy are not installed: run `cargo xtask setup --full`")
}

/// Returns the command for a file in `tests/layer7`, which ends after five minutes.
///
/// # Errors
/// If its libraries are not installed.
pub fn script(host: &Host, file: &str) -> anyhow::Result<Command> {
    let mut command = host.command("timeout")?;
    command.arg("5m").env("PYTHONPATH", peers()?.join("python"));
    if Path::new(file)
        .extension()
        .is_some_and(|extension| extension == "java")
    {
        command.args(java()?);
    } else {
        command.arg("python3");
    }
    command.arg(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../layer7")
            .join(file),
    );
    Ok(command)
}

fn java() -> anyhow::Result<[String; 6]> {
    let libraries = peers()?.join("kafka/*").display().to_string();
    Ok([
        "java",
        "-Xmx512m",
        "-XX:TieredStopAtLevel=1",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
        &libraries,
    ]
    .map(str::to_owned))
}

/// Starts a broker in a pod, with the topics `payments`, `orders` and `secret`.
///
/// It listens at port 9092, with SASL at 9094, and at 9096 for a proxy at the same port of `relay`.
///
/// # Errors
/// If it does not start.
pub fn start_kafka(pod: &RunningPod, relay: IpAddr, folder: &Path) -> anyhow::Result<Process> {
    let (own, data) = (pod.address(), folder.join("kafka"));
    let settings = format!(
        "process.roles=broker,controller node.id=1 log.dirs={} controller.quorum.voters=1@127.0.0.1:9093 \
         controller.listener.names=CONTROLLER inter.broker.listener.name=OWN \
         listeners=PLAIN://:9092,CONTROLLER://:9093,SASL://:9094,OWN://:9095,RELAY://:9096 \
         advertised.listeners=PLAIN://{own}:9092,SASL://{own}:9094,OWN://127.0.0.1:9095,RELAY://{relay}:9096 \
         listener.security.protocol.map=PLAIN:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL:SASL_PLAINTEXT,OWN:PLAINTEXT,RELAY:PLAINTEXT \
         offsets.topic.replication.factor=1 offsets.topic.num.partitions=1 transaction.state.log.replication.factor=1 \
         transaction.state.log.num.partitions=1 transaction.state.log.min.isr=1 group.initial.rebalance.delay.ms=0 \
         log.cleaner.dedupe.buffer.size=4000000 sasl.enabled.mechanisms=PLAIN",
        data.display()
    );
    let login =
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_shop=\"test\";";
    let file = folder.join("kafka.properties");
    fs::write(
        &file,
        format!(
            "{}\nlistener.name.sasl.plain.sasl.jaas.config={login}\n",
            settings.replace(' ', "\n")
        ),
    )?;
    let run = |arguments: &[&str]| {
        let mut command = pod.host().command("env")?;
        command.args(java()?).args(arguments).arg(&file);
        anyhow::Ok(command)
    };
    let formatted = run(&[
        "kafka.tools.StorageTool",
        "format",
        "-t",
        "AAAAAAAAAAAAAAAAAAAAAg",
        "-c",
    ])?
    .output()?;
    ensure!(
        formatted.status.success(),
        "cannot prepare Kafka's folder: {formatted:?}"
    );
    let broker = pod.host().spawn("kafka", run(&["kafka.Kafka"])?)?;
    let prepared = script(pod.host(), "kafka_clients.py")?
        .args(["prepare", "127.0.0.1"])
        .output()?;
    ensure!(
        prepared.status.success(),
        "Kafka does not start: {prepared:?}\n{}",
        broker.log()
    );
    Ok(broker)
}

/// Starts Envoy with one thread, set up as Cilium does it. Each listener has a port and the entries of `rules.http`, or those
/// with a `prefix` of the path.
///
/// Allowed requests go to `server`, with the version of their client.
///
/// # Errors
/// If it cannot be started.
pub fn start_envoy(
    host: &Host,
    listeners: &[(u16, &[Value])],
    server: SocketAddr,
    folder: &Path,
) -> anyhow::Result<Process> {
    start_envoy_with(host, listeners, server, folder, [Value::Null, Value::Null])
}

/// Like [`start_envoy`], with a `transport_socket` towards clients and one towards the server. Each may be null.
///
/// # Errors
/// If it cannot be started.
pub fn start_envoy_with(
    host: &Host,
    listeners: &[(u16, &[Value])],
    server: SocketAddr,
    folder: &Path,
    [downstream, upstream]: [Value; 2],
) -> anyhow::Result<Process> {
    const API: &str = "type.googleapis.com/envoy.extensions";
    let address = |address: SocketAddr| json!({"socket_address": {"address": address.ip(), "port_value": address.port()}});
    let listeners = listeners.iter().map(|(port, rules)| {
        let allowed = rules.iter().map(|rule| json!({"match": {"prefix": rule["prefix"].as_str().unwrap_or("/"), "headers": envoy_matchers(rule)}, "route": {"cluster": "server"}}));
        let routes: Vec<_> = allowed.chain([json!({"match": {"prefix": "/"}, "direct_response": {"status": 403}})]).collect();
        let manager = json!({
            "@type": format!("{API}.filters.network.http_connection_manager.v3.HttpConnectionManager"),
            "stat_prefix": "policy", "normalize_path": true, "merge_slashes": true,
            "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
            "http_filters": [{"name": "router", "typed_config": {"@type": format!("{API}.filters.http.router.v3.Router")}}],
        });
        json!({"address": address(([0; 4], *port).into()), "filter_chains": [{"transport_socket": downstream, "filters": [{"name": "http", "typed_config": manager}]}]})
    });
    let versions = json!({
        "@type": format!("{API}.upstreams.http.v3.HttpProtocolOptions"),
        "use_downstream_protocol_config": {"http_protocol_options": {}, "http2_protocol_options": {}},
    });
    let cluster = json!({
        "name": "server", "transport_socket": upstream, "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": versions},
        "load_assignment": {"cluster_name": "server", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(server)}}]}]},
    });
    // Our rules match the values of a repeated header as one.
    let joins_headers = json!({"envoy.reloadable_features.match_headers_individually": false});
    let runtime = json!({"layers": [{"name": "static", "static_layer": joins_headers}]});
    let file = folder.join("envoy.json");
    fs::write(
        &file,
        json!({"static_resources": {"listeners": listeners.collect::<Vec<_>>(), "clusters": [cluster]}, "layered_runtime": runtime})
            .to_string(),
    )?;
    let mut command = host.command(peers()?.join("python/envoy/_bin/envoy"))?;
    command
        .args([
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--log-level",
            "warn",
            "--config-path",
        ])
        .arg(file);
    Ok(host.spawn("envoy", command)?)
}

/// Cilium `pkg/envoy/policy`.
fn envoy_matchers(rule: &Value) -> Vec<Value> {
    let fields = [
        ("path", ":path"),
        ("method", ":method"),
        ("host", ":authority"),
    ]
    .into_iter();
    let fields = fields.filter_map(|(field, name)| {
        Some(json!({"name": name, "string_match": {"safe_regex": {"regex": rule.get(field)?}}}))
    });
    let headers = rule["headers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(|header| match header.split_once(": ") {
            Some((name, value)) => json!({"name": name, "string_match": {"exact": value}}),
            None => json!({"name": header, "present_match": true}),
        });
    fields.chain(headers).collect()
}
