//! `clusterctl events`: streams changes in cluster health.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use k8s_openapi::jiff::Timestamp;
use landbridge_api::admin::FailoverStatus;
use landbridge_checks::Problem;
use landbridge_output::{Format, Mark, escaped, print_line};
use serde::Serialize;
use tokio::time::sleep;

use crate::commands::services::shares;
use crate::runtime;
use crate::terminal::reading::{Answers, Asking, SUMMARY};

/// Stream cluster health events
///
/// Reports when problems start and resolve, and when traffic fails over to another cluster. Runs
/// until interrupted. Use `clusterctl status` to see the current state.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  clusterctl events\n  clusterctl events a -o json | jq 'select(.code == \"M0306\")'"
)]
pub(crate) struct Events {
    #[command(flatten)]
    asking: Asking,
    /// Output format
    ///
    /// Each event is a separate document. JSON output has one event per line.
    #[arg(short, long, value_parser = Format::without_columns(), default_value = "table", value_name = "FORMAT")]
    output: Format,
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The diagnostic code that is reported for an unreachable cluster.
const UNREACHABLE: &str = "M0501";
/// The maximum number of similar events printed at once. When a node goes down, every other node
/// reports an event.
const MAX_OF_A_KIND: usize = 3;

/// The messages of all active health problems and failovers. The map key ignores numbers in a
/// problem's message, so that a changing age or count does not look like a new problem.
type State = BTreeMap<Key, String>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    cluster: String,
    /// The diagnostic code of the health problem, such as `M0501`. Empty for a failover.
    code: String,
    subject: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    cluster: String,
    /// The diagnostic code of the health problem, such as `M0501`. Empty if the event is a
    /// failover.
    code: String,
    change: Change,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
enum Change {
    Begins,
    Ends,
}

/// An event with its timestamp, for machine-readable output.
#[derive(Serialize)]
struct Dated<'a> {
    time: String,
    #[serde(flatten)]
    event: &'a Event,
}

impl Events {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        runtime()?.block_on(async {
            let mut previous_state = State::new();
            loop {
                let answers = self.asking.ask(SUMMARY).await?;
                let current_state = state(&answers, &previous_state);
                self.print(&changes(&previous_state, &current_state))?;
                previous_state = current_state;
                sleep(INTERVAL).await;
            }
        })
    }

    fn print(&self, events: &[Event]) -> anyhow::Result<()> {
        let time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        if self.output.is_for_people() {
            Self::print_lines(events, &time)
        } else {
            self.print_documents(events, &time)
        }
    }

    /// Prints each event as a separate machine-readable document.
    fn print_documents(&self, events: &[Event], time: &str) -> anyhow::Result<()> {
        let format = if self.output == Format::Json {
            Format::Ndjson
        } else {
            self.output
        };
        let separator = if format == Format::Yaml { "---\n" } else { "" };

        for event in events {
            let document = format.document(&Dated {
                time: time.to_owned(),
                event,
            })?;
            print_line(format_args!("{separator}{}", document.unwrap_or_default()))?;
        }
        Ok(())
    }

    /// Prints one line per event, and truncates long runs of similar events.
    fn print_lines(events: &[Event], time: &str) -> anyhow::Result<()> {
        let same_kind = |event: &Event, next: &Event| {
            (&event.cluster, &event.code, event.change) == (&next.cluster, &next.code, next.change)
        };
        for events in events.chunk_by(same_kind) {
            for event in events.iter().take(MAX_OF_A_KIND) {
                let (mark, prefix) = match event.change {
                    Change::Begins => (Mark::Bad, ""),
                    Change::Ends => (Mark::Good, "over: "),
                };
                print_line(format_args!(
                    "{time} {mark} {}: {prefix}{}",
                    escaped(&event.cluster),
                    escaped(&event.message)
                ))?;
            }

            if let Some(omitted_count @ 1..) = events.len().checked_sub(MAX_OF_A_KIND) {
                print_line(format_args!("{time}   and {omitted_count} more like this"))?;
            }
        }
        Ok(())
    }
}

/// Collects the active problems and failovers. For an unreachable cluster, the previously known
/// problems and failovers are kept.
fn state(answers: &Answers, previous_state: &State) -> State {
    let key = |cluster: &str, code: &str, subject: &str| Key {
        cluster: cluster.to_owned(),
        code: code.to_owned(),
        subject: subject.to_owned(),
    };

    let mut state = State::new();
    for status in &answers.clusters {
        for problem in status.iter_problems().filter(Problem::has_code) {
            state.insert(
                key(
                    &status.cluster,
                    &problem.code,
                    &without_digits(&problem.text),
                ),
                problem.text,
            );
        }

        for FailoverStatus {
            service,
            shares: cluster_shares,
            reason,
            ..
        } in &status.failovers
        {
            let destinations = shares(
                &cluster_shares
                    .iter()
                    .map(|(name, share)| (name.clone(), *share))
                    .collect(),
            );
            let text = format!("new connections to {service} go to {destinations}: {reason}");
            state.insert(
                key(&status.cluster, "", &format!("{service} {destinations}")),
                text,
            );
        }
    }

    if !answers.unreachable.is_empty() {
        // Keep the previous problems of every cluster that did not answer, so that they are not
        // reported as resolved. The names in `unreachable` cannot be used for this: they come from
        // the configuration, and may differ from the clusters' own names.
        let has_answered =
            |name: &str| answers.clusters.iter().any(|status| status.cluster == name);
        let carried_over = previous_state
            .iter()
            .filter(|(key, _)| key.code != UNREACHABLE && !has_answered(&key.cluster));
        state.extend(carried_over.map(|(key, text)| (key.clone(), text.clone())));
    }
    for unreachable in &answers.unreachable {
        state.insert(
            key(&unreachable.name, UNREACHABLE, ""),
            unreachable.reason.clone(),
        );
    }
    state
}

/// Removes the words that start with a digit from a problem's message, so that a changing age or
/// count does not look like a new problem. Names such as `b1` are kept.
fn without_digits(text: &str) -> String {
    let is_number = |word: &&str| word.starts_with(|char: char| char.is_ascii_digit());
    text.split(' ')
        .filter(|word| !is_number(word))
        .collect::<Vec<_>>()
        .join(" ")
}

fn changes(previous_state: &State, current_state: &State) -> Vec<Event> {
    let event = |change, (key, text): (&Key, &String)| Event {
        cluster: key.cluster.clone(),
        code: key.code.clone(),
        change,
        message: text.clone(),
    };

    let ended = previous_state
        .iter()
        .filter(|(key, _)| !current_state.contains_key(key));
    let begun = current_state
        .iter()
        .filter(|(key, _)| !previous_state.contains_key(key));
    let ended = ended.map(|entry| event(Change::Ends, entry));
    ended
        .chain(begun.map(|entry| event(Change::Begins, entry)))
        .collect()
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::GetStatusResponse;

    use super::*;
    use crate::terminal::reading::Unreachable;

    fn answers(problems: &[&str]) -> Answers {
        let status = GetStatusResponse {
            cluster: "a".to_owned(),
            problems: problems
                .iter()
                .map(|problem| (*problem).to_owned())
                .collect(),
            problem_codes: problems.iter().map(|_| "M0401".to_owned()).collect(),
            ..GetStatusResponse::default()
        };
        Answers {
            clusters: vec![status],
            ..Answers::default()
        }
    }

    #[test]
    fn a_problem_begins_and_ends_once() {
        let texts = |before: &State, now: &State| {
            let changes = changes(before, now).into_iter();
            changes
                .map(|event| format!("{:?} {}", event.change, event.message))
                .collect::<Vec<_>>()
        };
        let none = state(&answers(&[]), &State::new());
        let first = state(&answers(&["no response from b1 for 3 s"]), &none);
        assert_eq!(texts(&none, &first), ["Begins no response from b1 for 3 s"]);
        let later = state(&answers(&["no response from b1 for 4 s"]), &first);
        assert_eq!(texts(&first, &later), [""; 0]);
        let other = state(&answers(&["no response from b2 for 1 s"]), &later);
        assert_eq!(texts(&later, &other).len(), 2);

        // While the cluster does not respond, it is unknown whether its problems are over.
        let silent = Unreachable {
            name: "admin@a".to_owned(),
            reason: "a is down".to_owned(),
        };
        let silent = Answers {
            unreachable: vec![silent],
            ..Answers::default()
        };
        let silent = state(&silent, &later);
        assert_eq!(texts(&later, &silent), ["Begins a is down"]);
        assert_eq!(texts(&silent, &none).len(), 2);
    }
}
