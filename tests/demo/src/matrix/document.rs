//! Writes `docs/guarantees.md` from the tables of the matrix.

use std::fmt;

use super::clients::{Backend, CLIENTS, Client, Lifetime};
use super::expectations::{EJECTION_DEADLINE, Ending, Expectation, diagnosis, expectation};
use super::faults::Fault;

const INTRODUCTION: &str = "\
<!-- `cargo xtask docs` generates this page from tests/demo/src/matrix/. -->
# Guarantees

This page lists what each kind of client can notice of each fault. It is generated from the expectations of a test, the guarantee
matrix, which runs all these clients at the same time and injects one fault after another. [Failover](failover.md) explains the
mechanisms.

The test has three clusters with default settings. Every service is global, and has one backend in each cluster. The clients are
on one node of cluster a, or enter the mesh there. They use IPv4 and IPv6, wait 2 s for a response, and never retry. The BGP
router is FRR. The clients of [anycast](anycast.md) and of the [DNS zone](global-dns.md) enter at all three clusters.

- **New connections** carry one request each.
- **Pooled connections** are long-lived, and the client replaces one after a failure. UDP sockets and connections with L7 load
  balancing are of this type, because they are not tied to a backend's state.
- **Open connections** are all other long-lived connections. Each one stays with its backend. A connection that is cut never
  looks like a clean end of file.

During every fault, `clusterctl` has to agree with the clients, as long as their node can report:

- `status` and `services` count failures for a service if its clients have them, and only then. Traffic that a policy denies is
  not a failure of the service. No healthy backend is ejected.
- `why` finds an obstacle before a crashed or unreachable backend and for a denied request, and none before a healthy backend.

```sh
cargo xtask soak matrix                                         # all faults
cargo xtask soak matrix --fault crashed-backend --client mtls   # one cell
cargo xtask bench failover --paths --alone                      # the deadlines, at 100 requests a second
```
";

/// Returns the text of `docs/guarantees.md`.
pub fn document() -> String {
    Document.to_string()
}

struct Document;

/// The kinds of client that have the same expectation for the same type of connection.
struct Row {
    lifetime: Lifetime,
    expectation: Expectation,
    clients: Vec<Client>,
}

impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{INTRODUCTION}")?;
        writeln!(f, "## Clients\n")?;
        writeln!(f, "| client | traffic | connection retries | long-lived |")?;
        writeln!(f, "|---|---|---|---|")?;
        for client in CLIENTS {
            let has_retries = client.has_connection_retries();
            writeln!(
                f,
                "| `{}` | {} | {} | {} |",
                client.name,
                client.description,
                if has_retries { "yes" } else { "no" },
                lifetime_name(client.lifetimes()[1])
            )?;
        }

        writeln!(f, "\n## Faults\n")?;
        writeln!(f, "Clients that a table does not list notice nothing.")?;
        Fault::all()
            .iter()
            .try_for_each(|&fault| write_fault(f, fault))
    }
}

fn write_fault(f: &mut fmt::Formatter<'_>, fault: Fault) -> fmt::Result {
    writeln!(f, "\n### `{fault}`\n")?;
    writeln!(f, "{}. {}\n", fault.description(), describe_status(fault))?;

    let rows = rows(fault);
    if rows.is_empty() {
        return writeln!(f, "No request fails, and no connection ends.");
    }

    writeln!(f, "| connections | clients | what they get | why |")?;
    writeln!(f, "|---|---|---|---|")?;
    let mut rows = rows.iter().peekable();
    while let Some(row) = rows.next() {
        let clients = describe_clients(fault, row);
        let (effect, reason) = describe_expectation(row.expectation);
        let is_same_for_pools = |next: &&Row| {
            let mut pooled = row.clients.clone();
            pooled.retain(|client| client.lifetimes().contains(&Lifetime::Pooled));
            next.expectation == row.expectation && next.clients == pooled
        };
        let connections = match rows.next_if(is_same_for_pools) {
            Some(_) => "new, pooled",
            None => lifetime_name(row.lifetime),
        };
        writeln!(f, "| {connections} | {clients} | {effect} | {reason} |")?;
    }
    Ok(())
}

/// Groups the affected clients of a fault. Rows with the same expectation are adjacent.
fn rows(fault: Fault) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for lifetime in [Lifetime::New, Lifetime::Pooled, Lifetime::Pinned] {
        for client in running_clients(fault, lifetime) {
            let expectation = expectation(fault, client, lifetime);
            if expectation == Expectation::Unaffected {
                continue;
            }

            let similar = rows.iter().rposition(|row| row.expectation == expectation);
            match similar {
                Some(index) if rows[index].lifetime == lifetime => rows[index].clients.push(client),
                _ => {
                    let row = Row {
                        lifetime,
                        expectation,
                        clients: vec![client],
                    };
                    rows.insert(similar.map_or(rows.len(), |index| index + 1), row);
                }
            }
        }
    }
    rows
}

fn running_clients(fault: Fault, lifetime: Lifetime) -> Vec<Client> {
    let mut clients = CLIENTS.to_vec();
    clients.retain(|&client| fault.applies_to(client) && client.lifetimes().contains(&lifetime));
    clients
}

fn lifetime_name(lifetime: Lifetime) -> &'static str {
    match lifetime {
        Lifetime::New => "new",
        Lifetime::Pooled => "pooled",
        Lifetime::Pinned => "open",
    }
}

fn describe_clients(fault: Fault, row: &Row) -> String {
    let names = |clients: &[Client]| {
        let names: Vec<_> = clients.iter().map(|it| format!("`{}`", it.name)).collect();
        names.join(", ")
    };
    let mut others = running_clients(fault, row.lifetime);
    others.retain(|client| !row.clients.contains(client));

    if others.is_empty() {
        "all".to_owned()
    } else if others.len() * 2 < row.clients.len() {
        format!("all except {}", names(&others))
    } else {
        names(&row.clients)
    }
}

/// Returns what the clients get, and the reason.
fn describe_expectation(expectation: Expectation) -> (String, &'static str) {
    match expectation {
        Expectation::Unaffected => ("No request fails.".to_owned(), ""),
        Expectation::Avoids { backend, reason } => (
            format!("No request fails, and none goes to cluster {backend}."),
            reason,
        ),
        Expectation::Recovers { deadline, reason } => {
            let seconds = deadline.as_secs();
            let effect = format!("After {seconds} s, at most 1 in 1,000 requests fails.");
            (effect, reason)
        }
        Expectation::Ejects { reason } => {
            let seconds = EJECTION_DEADLINE.as_secs();
            let effect = format!(
                "After {seconds} s, at most 1 in 100 requests fails. At low rates the ejection takes longer, \
                 and each trial of the ejected backend costs a few requests."
            );
            (effect, reason)
        }
        Expectation::Degraded { percent, reason } => {
            (format!("At most {percent} % of the requests fail."), reason)
        }
        Expectation::Unavailable { reason } => ("Requests fail.".to_owned(), reason),
        Expectation::Denied { deadline, reason } => {
            let seconds = deadline.as_secs();
            (format!("After {seconds} s, no request succeeds."), reason)
        }
        Expectation::Interrupted {
            backends,
            ending,
            reason,
        } => {
            let subject = if backends == Backend::ALL {
                "All connections".to_owned()
            } else {
                let clusters: Vec<_> = backends.iter().map(|it| it.cluster()).collect();
                format!("Connections to cluster {}", clusters.join(" or "))
            };
            let fate = match ending {
                Ending::Error => "end with an error",
                Ending::ErrorOrSilence => "get no more responses",
                Ending::PossibleError => "may end with an error",
                Ending::PossibleSilence => "stay open, but may stall",
                Ending::PossibleErrorOrSilence => "may stall, or end with an error",
            };
            (format!("{subject} {fate}."), reason)
        }
    }
}

fn describe_status(fault: Fault) -> String {
    let diagnosis = diagnosis(fault);
    if let Some(backend) = diagnosis.failing {
        format!("`status` and `services` show the failing backend in cluster {backend}.")
    } else if diagnosis.words.is_empty() {
        "`status` reports no problem.".to_owned()
    } else {
        let words: Vec<_> = diagnosis.words.iter().map(|it| format!("`{it}`")).collect();
        format!("`status` has a line with {}.", words.join(", "))
    }
}
