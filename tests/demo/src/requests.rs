//! Requests from a pod to the demo's web servers, and the answers.
//!
//! `clusterctl demo load` sends them and prints one [`Request`] per line, as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

/// One request and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    /// Microseconds since 1970.
    pub(crate) sent_micros: u64,
    /// Time until the answer or the error, in microseconds.
    pub(crate) took_micros: u64,
    #[serde(flatten)]
    pub(crate) result: RequestResult,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum RequestResult {
    Answer(Answer),
    Error(String),
}

/// The body of a response of `clusterctl demo serve`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The pod that answered.
    pub pod: String,
    /// The cluster of that pod.
    pub cluster: String,
    /// The answer of the service that the pod has called for this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub called: Option<Box<Answer>>,
}

impl Request {
    pub fn sent_at(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(self.sent_micros)
    }

    /// Time until the answer or the error.
    pub const fn took(&self) -> Duration {
        Duration::from_micros(self.took_micros)
    }

    /// The answer, or `None` if the request failed.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.result {
            RequestResult::Answer(answer) => Some(answer),
            RequestResult::Error(_) => None,
        }
    }

    /// The cluster that answered, or `None` if the request failed.
    pub fn cluster(&self) -> Option<&str> {
        self.answer().map(|answer| answer.cluster.as_str())
    }
}

/// Requests of one client, in the order in which they were sent, without gaps.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    list: Vec<Request>,
}

impl Requests {
    /// Reads the output of `clusterctl demo load`. Ignores the last line if it is incomplete.
    ///
    /// # Errors
    /// If it has anything else.
    pub fn parse(output: &str) -> anyhow::Result<Self> {
        let complete = output
            .rsplit_once('\n')
            .map_or("", |(complete, _)| complete);
        let parse =
            |line| serde_json::from_str(line).with_context(|| format!("unexpected output: {line}"));
        Ok(Self {
            list: complete.lines().map(parse).collect::<Result<_, _>>()?,
        })
    }

    /// Runs `clusterctl demo load` until it ends.
    ///
    /// # Errors
    /// If it fails.
    pub fn of(mut client: Command) -> anyhow::Result<Self> {
        let output = client.output().context("cannot run the client")?;
        ensure!(
            output.status.success(),
            "the client failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Self::parse(&String::from_utf8_lossy(&output.stdout))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Request> {
        self.list.iter()
    }

    /// The number of requests that were sent.
    pub fn sent(&self) -> usize {
        self.list.len()
    }

    /// The number of requests without an answer.
    pub fn failed(&self) -> usize {
        self.list
            .iter()
            .filter(|request| request.answer().is_none())
            .count()
    }

    /// The number of requests that this pod answered.
    pub fn answered_by(&self, pod: &str) -> usize {
        self.list
            .iter()
            .filter(|request| request.answer().is_some_and(|answer| answer.pod == pod))
            .count()
    }

    /// The clusters that answered at least one request.
    pub fn clusters(&self) -> BTreeSet<&str> {
        self.list.iter().filter_map(Request::cluster).collect()
    }

    /// The requests that were sent at `start` or later.
    #[must_use]
    pub fn since(&self, start: SystemTime) -> Self {
        self.filtered(|sent| sent >= start)
    }

    /// The requests that were sent at `end` or earlier.
    #[must_use]
    pub fn until(&self, end: SystemTime) -> Self {
        self.filtered(|sent| sent <= end)
    }

    fn filtered(&self, is_included: impl Fn(SystemTime) -> bool) -> Self {
        let included = self
            .list
            .iter()
            .filter(|request| is_included(request.sent_at()));
        Self {
            list: included.cloned().collect(),
        }
    }

    /// Returns how long after `start` the last bad request was sent. Zero if there was none.
    ///
    /// A request is bad if it has no answer or, where `cluster` is given, if another cluster answered. The
    /// result is `None` until `min_good` good requests follow the last bad one.
    pub fn time_to_settle(
        &self,
        start: SystemTime,
        cluster: Option<&str>,
        min_good: usize,
    ) -> Option<Duration> {
        let is_good = |request: &&Request| {
            request
                .cluster()
                .is_some_and(|actual| cluster.is_none_or(|expected| actual == expected))
        };
        let since = self.since(start);
        let last_bad = since
            .iter()
            .filter(|request| !is_good(request))
            .map(Request::sent_at)
            .max();
        let good = since
            .iter()
            .filter(|request| last_bad.is_none_or(|bad| request.sent_at() > bad))
            .count();
        let time = last_bad.map_or(Duration::ZERO, |bad| {
            bad.duration_since(start).unwrap_or_default()
        });
        (good >= min_good).then_some(time)
    }

    /// Returns how long after `start` the first request was sent that `cluster` answered.
    pub fn time_to_answer_of(&self, cluster: &str, start: SystemTime) -> Option<Duration> {
        let since = self.since(start);
        let first = since
            .iter()
            .filter(|request| request.cluster() == Some(cluster))
            .map(Request::sent_at)
            .min();
        first?.duration_since(start).ok()
    }
}

impl fmt::Display for Requests {
    /// Such as `44 answered by a, 56 answered by b`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut answered: BTreeMap<&str, usize> = BTreeMap::new();
        let mut failed: BTreeMap<&str, usize> = BTreeMap::new();
        for request in &self.list {
            match &request.result {
                RequestResult::Answer(answer) => *answered.entry(&answer.cluster).or_default() += 1,
                RequestResult::Error(error) => *failed.entry(error).or_default() += 1,
            }
        }
        let answered = answered
            .iter()
            .map(|(cluster, count)| format!("{count} answered by {cluster}"));
        let failed = failed
            .iter()
            .map(|(error, count)| format!("{count} failed ({error})"));
        let parts: Vec<String> = answered.chain(failed).collect();
        f.write_str(&parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(micros)
    }

    /// One request every 10 µs from 1970 on, with the cluster that answers it.
    fn requests(clusters: &[Option<&str>]) -> Requests {
        let request = |(number, cluster): (u64, Option<&str>)| Request {
            sent_micros: number * 10,
            took_micros: 5,
            result: match cluster {
                Some(cluster) => {
                    let pod = format!("web-{cluster}");
                    RequestResult::Answer(Answer {
                        pod,
                        cluster: cluster.to_owned(),
                        called: None,
                    })
                }
                None => RequestResult::Error("timed out".to_owned()),
            },
        };
        Requests {
            list: (0..).zip(clusters.iter().copied()).map(request).collect(),
        }
    }

    #[test]
    fn traffic_settles_after_the_last_bad_request() {
        let seen = requests(&[Some("b"), Some("a"), Some("b"), None, Some("a"), Some("a")]);
        assert_eq!(
            seen.time_to_settle(at(10), Some("a"), 2),
            Some(Duration::from_micros(20))
        );
        assert_eq!(
            seen.time_to_settle(at(10), Some("a"), 3),
            None,
            "only two good requests follow"
        );
        assert_eq!(
            seen.time_to_settle(at(40), Some("a"), 2),
            Some(Duration::ZERO)
        );
        assert_eq!(
            seen.time_to_settle(at(10), None, 2),
            Some(Duration::from_micros(20))
        );
        assert_eq!(
            seen.time_to_answer_of("b", at(10)),
            Some(Duration::from_micros(10))
        );
        assert_eq!(seen.time_to_answer_of("b", at(30)), None);
        let part = seen.since(at(10)).until(at(30));
        assert_eq!((part.sent(), part.failed()), (3, 1));
    }

    #[test]
    fn the_summary_counts_answers_and_errors() {
        let seen = requests(&[Some("a"), Some("b"), Some("a"), None]);
        assert_eq!(
            (seen.sent(), seen.failed(), seen.answered_by("web-a")),
            (4, 1, 2)
        );
        assert_eq!(
            seen.to_string(),
            "2 answered by a, 1 answered by b, 1 failed (timed out)"
        );
    }

    #[test]
    fn the_output_of_load_is_read_back_without_an_incomplete_last_line() {
        let lines = concat!(
            r#"{"sentMicros":1,"tookMicros":2,"answer":{"pod":"web-a1","cluster":"a"}}"#,
            "\n",
            r#"{"sentMicros":3,"tookMicros":4,"error":"cannot connect"}"#,
            "\n",
            r#"{"sentMicros":5,"#
        );
        let parsed = Requests::parse(lines).unwrap();
        assert_eq!(
            (parsed.sent(), parsed.failed(), parsed.answered_by("web-a1")),
            (2, 1, 1)
        );
        let printed: Vec<String> = parsed
            .iter()
            .map(|request| serde_json::to_string(request).unwrap())
            .collect();
        assert!(lines.starts_with(&printed.join("\n")), "{printed:?}");
    }
}
