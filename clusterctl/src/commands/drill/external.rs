//! Calls a service from this machine during a drill, as an external client does.

use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::header::HOST;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::measure::{Call, Cause, Phases, Summary, times};

/// The pause between two calls, which makes 20 per second.
const INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait for the resolver. It does not count towards the timeout of a call.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// What external clients call: `http://HOST[:PORT]/PATH`, or `HOST:PORT` to only open connections.
#[derive(Clone, Debug)]
pub(super) struct ExternalTarget {
    text: String,
    authority: Authority,
    port: u16,
    /// `None` if the calls only open connections.
    path: Option<PathAndQuery>,
}

/// Makes calls until it is dropped.
pub(super) struct ExternalLoad {
    target: Arc<ExternalTarget>,
    calls: Arc<Mutex<Vec<Call>>>,
    _task: JoinSet<()>,
}

/// What external clients have seen since the start of the fault. The keys of [`Summary::clusters`] are the
/// addresses at which calls have succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExternalReport {
    pub(super) target: String,
    /// See [`Times::recover_millis`](super::measure::Times::recover_millis).
    pub(super) recover_millis: Option<u64>,
    #[serde(flatten)]
    pub(super) summary: Summary,
}

impl FromStr for ExternalTarget {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        const ADVICE: &str =
            "use a URL such as http://www.example.com/, or HOST:PORT to only open connections";

        let uri: Uri = text.parse().context(ADVICE)?;
        let is_http = uri.scheme_str() == Some("http");
        let authority = uri.authority().context(ADVICE)?.clone();
        ensure!(
            (is_http || uri.scheme().is_none()) && !authority.as_str().contains('@'),
            ADVICE
        );

        // `port_u16` also returns `None` for a port that is out of range.
        let has_port = authority.as_str() != authority.host();
        let port = if is_http && !has_port {
            80
        } else {
            authority.port_u16().context(ADVICE)?
        };

        let path = uri.path_and_query().cloned();
        Ok(Self {
            text: text.to_owned(),
            port,
            path: is_http.then(|| path.unwrap_or_else(|| PathAndQuery::from_static("/"))),
            authority,
        })
    }
}

impl ExternalTarget {
    /// Makes one call, so that a drill does not start with a target that never works.
    pub(super) async fn check(&self, call_timeout: Duration) -> anyhow::Result<()> {
        match self.call(call_timeout).await {
            Ok(_) => Ok(()),
            Err(cause) => anyhow::bail!(
                "--external {}: a call from this machine fails without any fault ({}); check the name and the port",
                self.text,
                cause.text()
            ),
        }
    }

    /// Resolves the name again, and uses only its first address. Returns that address.
    async fn call(&self, call_timeout: Duration) -> Result<SocketAddr, Cause> {
        let lookup = lookup_host(format!("{}:{}", self.authority.host(), self.port));
        let addresses = timeout(LOOKUP_TIMEOUT, lookup)
            .await
            .ok()
            .and_then(Result::ok);
        let address = addresses
            .and_then(|mut all| all.next())
            .ok_or(Cause::Unresolved)?;

        let exchange = async {
            let stream = TcpStream::connect(address)
                .await
                .map_err(|error| cause_of(&error))?;
            match &self.path {
                Some(path) => self.send_request(stream, path).await,
                None => Ok(()),
            }
        };
        timeout(call_timeout, exchange)
            .await
            .unwrap_or(Err(Cause::Timeout))?;
        Ok(address)
    }

    async fn send_request(&self, stream: TcpStream, path: &PathAndQuery) -> Result<(), Cause> {
        let request = Request::get(path.as_str()).header(HOST, self.authority.as_str());
        let request = request.body(String::new()).map_err(|_| Cause::Other)?;

        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(|_| Cause::Reset)?;

        // The connection ends without an error if the server closes it after the response.
        let response = tokio::select! {
            response = sender.send_request(request) => response.map_err(|_| Cause::Reset)?,
            Err(_) = connection => return Err(Cause::Reset),
        };

        // A Gateway that lacks the route answers with 404.
        if response.status().is_client_error() || response.status().is_server_error() {
            return Err(Cause::HttpError);
        }
        Ok(())
    }
}

impl ExternalLoad {
    /// `start` is the start of the drill.
    pub(super) fn start(target: ExternalTarget, start: Instant, call_timeout: Duration) -> Self {
        let target = Arc::new(target);
        let calls = Arc::new(Mutex::new(Vec::new()));

        let mut task = JoinSet::new();
        task.spawn(call_regularly(
            Arc::clone(&target),
            Arc::clone(&calls),
            start,
            call_timeout,
        ));
        Self {
            target,
            calls,
            _task: task,
        }
    }

    /// Returns `None` before the fault has started.
    pub(super) fn report(&self, phases: Phases) -> Option<ExternalReport> {
        let fault_start = phases.fault_on?;
        let calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);

        let since_fault = calls
            .iter()
            .filter(|call| call.counts_at(phases) >= fault_start);
        Some(ExternalReport {
            target: self.target.text.clone(),
            recover_millis: times(&calls, phases, None).recover_millis,
            summary: Summary::of(since_fault),
        })
    }
}

/// The two timeouts limit the number of concurrent calls.
async fn call_regularly(
    target: Arc<ExternalTarget>,
    calls: Arc<Mutex<Vec<Call>>>,
    drill_start: Instant,
    call_timeout: Duration,
) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut open_calls = JoinSet::new();

    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let target = Arc::clone(&target);
                open_calls.spawn(async move { timed_call(&target, drill_start, call_timeout).await });
            }
            Some(Ok(call)) = open_calls.join_next() => {
                calls.lock().unwrap_or_else(PoisonError::into_inner).push(call);
            }
        }
    }
}

async fn timed_call(target: &ExternalTarget, drill_start: Instant, call_timeout: Duration) -> Call {
    let start = Instant::now();
    let result = target.call(call_timeout).await;

    Call {
        start: start - drill_start,
        duration: start.elapsed(),
        error: result.err(),
        cluster: result
            .map_or_default(|address| address.ip().to_string())
            .into(),
        node: "".into(),
    }
}

fn cause_of(error: &io::Error) -> Cause {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Cause::Refused,
        io::ErrorKind::ConnectionReset => Cause::Reset,
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Cause::Unreachable,
        io::ErrorKind::TimedOut => Cause::Timeout,
        _ => Cause::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_plain_url_or_has_a_port() {
        let cases = [
            ("http://www.example", Some((80, Some("/")))),
            ("http://[2001:db8::1]:8080/a?b", Some((8080, Some("/a?b")))),
            ("www.example:443", Some((443, None))),
            ("http://[2001:db8::1]/", Some((80, Some("/")))),
            ("www.example", None),
            ("http://www.example:99999/", None),
            ("https://www.example/", None),
            ("http://user:password@www.example/", None),
        ];

        for (text, expected) in cases {
            let target = text.parse::<ExternalTarget>().ok();
            let parts = target
                .as_ref()
                .map(|target| (target.port, target.path.as_ref().map(PathAndQuery::as_str)));
            assert_eq!(parts, expected, "{text}");
        }
    }
}
