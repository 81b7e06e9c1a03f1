//! Checks that `clusterctl status`, `services` and `why` agree with what the clients got.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use serde_json::Value;

use super::clients::{Backend, Client, Frontend, Lifetime, Origin, Protocol};
use super::expectations::Diagnosis;
use super::scene::{CLIENT_NODE, CLIENT_POD, STRANGER_POD, Scene, items};
use super::traffic::{Record, Traffic};

/// `status` counts the connections of the last 10 s, and gets them about 2 s late. It has certainly counted the requests that
/// have ended between these two ages.
const COUNTED_MIN_AGE: Duration = Duration::from_secs(3);
const COUNTED_MAX_AGE: Duration = Duration::from_secs(9);
/// A request that has ended this long ago is certainly no longer counted, even if a proxy has given up later than its client.
const FORGOTTEN_AGE: Duration = Duration::from_secs(24);
/// `why` describes the present, so it is compared only with requests that are younger than this.
const PRESENT: Duration = Duration::from_secs(3);
/// Fewer failures may go unreported.
const NOTICEABLE_FAILURES: usize = 3;

/// A command whose output is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tool {
    Status,
    Services,
    Why,
}

/// A statement of a command that does not fit the fault or the clients' results.
#[derive(Clone, Debug)]
pub(super) struct Disagreement {
    pub(super) tool: Tool,
    /// `None` if it concerns the mesh as a whole.
    pub(super) client: Option<Client>,
    pub(super) text: String,
}

/// The result of comparing the commands with the clients once.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) disagreements: Vec<Disagreement>,
    /// The problems and warnings of all clusters.
    pub(super) status_lines: Vec<String>,
}

/// What the clients of one kind have got lately.
#[derive(Debug, Default)]
struct Experience {
    /// The failures that `status` has certainly counted, and those that it may have counted.
    certain_failures: usize,
    possible_failures: usize,
    /// The backends that are responding to new connections.
    responding: BTreeSet<Backend>,
}

/// What `status` or `services` says about one service.
#[derive(Debug)]
struct Health {
    /// Connections or requests that have failed for their client.
    failed: u64,
    /// Attempts that have failed, including those that a retry has hidden.
    bad_attempts: u64,
    ejected: BTreeSet<Backend>,
}

/// Runs the commands, and compares their output with the latest results of these clients.
pub(super) fn compare(
    scene: &Scene,
    traffic: &mut Traffic,
    clients: &[Client],
    diagnosis: &Diagnosis,
) -> Result<Comparison> {
    let status = scene.status()?;
    let status_at = SystemTime::now();
    let services = scene.query(&["services", "--timeout", "15s"])?;
    let services_at = SystemTime::now();
    traffic.collect()?;

    let status_lines = status_lines(&status);
    let mut disagreements = Vec::new();
    let mut note = |tool, client, text: Option<String>| {
        disagreements.extend(text.map(|text| Disagreement { tool, client, text }));
    };
    note(Tool::Status, None, check_lines(&status_lines, diagnosis));

    if !diagnosis.is_blind {
        for &client in clients {
            let name = scene.service_name(client);

            let experience = Experience::of(client, &traffic.records, status_at);
            let health = Health::in_status(&status, &name);
            let finding = health.check(client, &experience, diagnosis);
            note(Tool::Status, Some(client), finding);

            let finding = match ask_why(scene, client) {
                Ok(answer) => check_why(&answer, client, &experience, diagnosis),
                Err(error) => Some(format!("{error:#}")),
            };
            note(Tool::Why, Some(client), finding);

            let experience = Experience::of(client, &traffic.records, services_at);
            let health = Health::in_services(&services, &name);
            let finding = health.check(client, &experience, diagnosis);
            note(Tool::Services, Some(client), finding);
        }
    }

    Ok(Comparison {
        disagreements,
        status_lines,
    })
}

/// Returns one line for each problem, warning and unreachable cluster. A problem has its code, and a warning has `warning`.
pub(super) fn status_lines(status: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut lines = Vec::new();
    for cluster in items(&status["clusters"]) {
        let name = text(&cluster["cluster"]);
        let codes = items(&cluster["problemCodes"]);
        for (problem, code) in items(&cluster["problems"]).iter().zip(codes) {
            lines.push(format!("{} in {name}: {}", text(code), text(problem)));
        }
        for warning in items(&cluster["warnings"]) {
            lines.push(format!("warning in {name}: {}", text(warning)));
        }
    }
    for cluster in items(&status["unreachable"]) {
        lines.push(format!("a cluster does not respond: {cluster}"));
    }
    lines
}

/// Whether a line of `status` says that something is wrong now. The crash of an earlier fault stays listed for ten minutes.
pub(super) fn is_current_problem(line: &str) -> bool {
    !line.starts_with("warning") && !line.contains("crashed")
}

/// Whether one of the lines contains all the words.
pub(super) fn has_line_with(lines: &[String], words: &[&str]) -> bool {
    lines
        .iter()
        .any(|line| words.iter().all(|word| line.contains(word)))
}

fn check_lines(lines: &[String], diagnosis: &Diagnosis) -> Option<String> {
    let words = diagnosis.words;
    if !words.is_empty() {
        return (!has_line_with(lines, words)).then(|| format!("no line has all of {words:?}"));
    }

    let has_problem = lines.iter().any(|line| is_current_problem(line));
    match (diagnosis.suspects.is_empty(), has_problem) {
        (true, true) => Some("it reports a problem, although nothing is broken".to_owned()),
        (false, false) => Some("it reports no problem".to_owned()),
        _ => None,
    }
}

impl Experience {
    fn of(client: Client, records: &[Record], now: SystemTime) -> Self {
        let mut experience = Self::default();
        for record in records.iter().filter(|record| record.cell.client == client) {
            let is_new = record.cell.lifetime == Lifetime::New;
            for sample in &record.samples {
                let age = now.duration_since(sample.ended_at).unwrap_or_default();
                match sample.result {
                    Ok(backend) if is_new && age < PRESENT => {
                        experience.responding.insert(backend);
                    }
                    Err(_) if age < FORGOTTEN_AGE => {
                        experience.possible_failures += 1;
                        let is_counted = (COUNTED_MIN_AGE..COUNTED_MAX_AGE).contains(&age);
                        experience.certain_failures += usize::from(is_new && is_counted);
                    }
                    _ => {}
                }
            }
        }
        experience
    }
}

impl Health {
    fn in_status(status: &Value, name: &str) -> Self {
        let service = format!("shop/{name}");
        let health = items(&status["clusters"])
            .iter()
            .filter(|cluster| cluster["cluster"] == "a")
            .flat_map(|cluster| items(&cluster["serviceHealth"]))
            .find(|health| health["service"] == service)
            .unwrap_or(&Value::Null);
        let ejected = items(&health["ejected"]).iter();
        Self::new(
            health,
            ejected.filter_map(|backend| backend["cluster"].as_str()),
        )
    }

    fn in_services(services: &Value, name: &str) -> Self {
        let health = items(&services["items"])
            .iter()
            .find(|service| service["name"] == name)
            .map_or(&Value::Null, |service| &service["health"]);
        let ejected = health["ejected"].as_object().into_iter().flatten();
        Self::new(health, ejected.map(|(cluster, _)| cluster.as_str()))
    }

    fn new<'a>(counts: &Value, ejected_clusters: impl Iterator<Item = &'a str>) -> Self {
        let count = |name: &str| counts[name].as_u64().unwrap_or_default();
        let failed = count("failed") + count("stalled");
        Self {
            failed,
            bad_attempts: failed + count("refused") + count("unanswered") + count("serverErrors"),
            ejected: ejected_clusters.filter_map(Backend::of_cluster).collect(),
        }
    }

    fn check(
        &self,
        client: Client,
        experience: &Experience,
        diagnosis: &Diagnosis,
    ) -> Option<String> {
        // The clients with the admin role run only while it is revoked, and denied traffic is no failure of the service.
        let is_denied = client.needs_admin_role;
        let may_have_failed = experience.possible_failures > 0 && !is_denied;
        // Cluster a cannot count the failures of the clients that enter at another cluster.
        let is_countable = !is_denied && !client.uses_all_sites();
        let has_failed = experience.certain_failures >= NOTICEABLE_FAILURES && is_countable;

        // If cluster a cannot reach cluster b, the clients that enter at b may not reach a either.
        let mut suspects = diagnosis.suspects.to_vec();
        if client.uses_all_sites() && diagnosis.unreachable == Some(Backend::B) {
            suspects.push(Backend::A);
        }

        let is_innocent = |backend: &&Backend| !suspects.contains(backend);
        let is_hidden =
            |backend: &Backend| self.bad_attempts == 0 && !self.ejected.contains(backend);

        let complaint = if self.failed > 0 && !may_have_failed {
            "it counts failures that no allowed client has had".to_owned()
        } else if has_failed && self.bad_attempts == 0 {
            let failures = experience.certain_failures;
            format!("it counts none of {failures} recent failures")
        } else if let Some(backend) = self.ejected.iter().find(is_innocent) {
            format!("the healthy backend in {backend} is ejected")
        } else {
            let backend = diagnosis.failing.filter(is_hidden)?;
            format!("it does not show that the backend in {backend} fails")
        };
        Some(format!("{complaint} ({self})"))
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ejected: Vec<_> = self.ejected.iter().map(|it| it.cluster()).collect();
        write!(
            f,
            "{} failed, {} bad attempts, ejected: [{}]",
            self.failed,
            self.bad_attempts,
            ejected.join(", ")
        )
    }
}

fn ask_why(scene: &Scene, client: Client) -> Result<Value> {
    // For an external client, `why` examines no backends. So the question is asked for a sender that takes the same path
    // from the first node on: the node itself, or for the Gateway a pod without an egress policy.
    let is_gateway = client.has_gateway();
    let sender = match client.origin() {
        Origin::Pod => format!("a/shop/{CLIENT_POD}"),
        Origin::External if is_gateway => format!("a/shop/{STRANGER_POD}"),
        Origin::Node | Origin::External => format!("a/{CLIENT_NODE}"),
    };
    let service = if client.frontend == Frontend::Gateway {
        "landbridge-gateway-door".to_owned()
    } else if is_gateway {
        format!("landbridge-gateway-{}", client.name)
    } else {
        scene.service_name(client)
    };
    let transport = if client.protocol.is_udp() { "/udp" } else { "" };
    let receiver = format!("shop/{service}:{}{transport}", client.port());

    let method = match client.protocol {
        Protocol::Http | Protocol::Https | Protocol::WebSocket => "GET",
        Protocol::Grpc | Protocol::GrpcStream => "POST",
        _ => return scene.query(&["why", &sender, &receiver]),
    };
    let request = format!("{method} {}", client.path());
    scene.query(&["why", &sender, &receiver, "--http", &request])
}

fn check_why(
    answer: &Value,
    client: Client,
    experience: &Experience,
    diagnosis: &Diagnosis,
) -> Option<String> {
    let is_allowed = answer["allowed"].as_bool();
    if client.needs_admin_role {
        return (is_allowed != Some(false)).then(|| "it finds no obstacle".to_owned());
    }
    if diagnosis.suspects.is_empty() && is_allowed != Some(true) {
        return Some(format!("it does not allow it: {}", obstacles(answer)));
    }
    if experience.responding.is_empty() && is_allowed == Some(true) {
        return Some("it finds no obstacle, but no request succeeds".to_owned());
    }

    // Behind a Gateway, the next hop has the paths to the backends.
    let last_hop = items(&answer["nextHops"]).first().unwrap_or(answer);
    items(&last_hop["ways"]).iter().find_map(|way| {
        let backend = Backend::ALL
            .into_iter()
            .find(|backend| way["node"] == format!("{backend}/{}", backend.node()))?;
        let is_healthy =
            experience.responding.contains(&backend) && !diagnosis.suspects.contains(&backend);
        match way["allowed"].as_bool()? {
            true if diagnosis.unreachable == Some(backend) => {
                Some(format!("it finds no obstacle before {backend}"))
            }
            false if is_healthy => Some(format!("{backend} responds despite {}", obstacles(way))),
            _ => None,
        }
    })
}

/// The texts of all steps with an obstacle in a part of an answer of `why`, and the reasons why steps are missing.
fn obstacles(part: &Value) -> String {
    let steps = items(&part["steps"]).iter();
    let blocked = steps.filter(|step| !step["obstacle"].is_null());
    let own = blocked
        .map(|step| &step["text"])
        .chain(items(&part["unknown"]));
    let nested = items(&part["ways"]).iter().chain(items(&part["nextHops"]));

    let mut texts: BTreeSet<_> = own.map(Value::to_string).collect();
    texts.extend(nested.map(obstacles));
    texts.remove("");
    Vec::from_iter(texts).join(", ")
}

impl fmt::Display for Tool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Status => "status",
            Self::Services => "services",
            Self::Why => "why",
        })
    }
}
