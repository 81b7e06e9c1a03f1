//! `clusterctl demo load`: sends requests at a steady rate and prints who answered.

use std::collections::BTreeMap;
use std::mem;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use landbridge_output::print_line;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::requests::{Answer, Request, RequestResult};
use crate::runtime;

/// Results are printed together after this time, because each write costs `kubectl exec` more than a request.
const PRINT_INTERVAL: Duration = Duration::from_millis(100);

/// Send HTTP requests at a steady rate and print who answers
///
/// Every request uses a new connection and is sent on time, even if earlier ones have no answer yet.
/// Prints one JSON document per request, in the order of sending.
#[derive(Args)]
#[command(after_help = "Examples:\n  clusterctl demo load 10.96.1.1:80 --count 100")]
pub(crate) struct LoadArgs {
    /// Address and port of a web server of the demo
    address: SocketAddr,
    /// Time between two requests
    #[arg(long, alias = "every", default_value = "20ms", value_name = "DURATION")]
    interval: humantime::Duration,
    /// Time after which a request has failed
    #[arg(long, default_value = "1s", value_name = "DURATION")]
    timeout: humantime::Duration,
    /// Number of requests [default: no limit]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

impl LoadArgs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        runtime()?.block_on(async {
            let mut ticks = interval(*self.interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut running = JoinSet::new();
            let count = self.count.unwrap_or(u64::MAX);
            let (mut sent, mut printed) = (0, 0);
            // Results that wait for the result of an earlier request.
            let mut results = BTreeMap::new();
            let mut prints = interval(PRINT_INTERVAL);
            let mut lines = Vec::new();
            while sent < count || !running.is_empty() {
                tokio::select! {
                    _ = ticks.tick(), if sent < count => {
                        let (number, address, timeout) = (sent, self.address, *self.timeout);
                        running.spawn(async move { (number, request(address, timeout).await) });
                        sent += 1;
                    }
                    Some(ended) = running.join_next() => {
                        let (number, request) = ended.context("the task of a request failed")?;
                        results.insert(number, request);
                        while let Some(request) = results.remove(&printed) {
                            lines.push(serde_json::to_string(&request).context("cannot write JSON")?);
                            printed += 1;
                        }
                    }
                    _ = prints.tick(), if !lines.is_empty() => print_lines(&mut lines)?,
                }
            }
            print_lines(&mut lines)
        })
    }
}

fn print_lines(lines: &mut Vec<String>) -> anyhow::Result<()> {
    if lines.is_empty() {
        Ok(())
    } else {
        print_line(mem::take(lines).join("\n"))
    }
}

async fn request(address: SocketAddr, limit: Duration) -> Request {
    let sent = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let start = Instant::now();
    let answer = tokio::select! {
        biased;
        answer = fetch(address) => answer,
        () = sleep_while_running(limit) => Err(anyhow!("no answer within {} ms", limit.as_millis())),
    };
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let result = match answer {
        Ok(answer) => RequestResult::Answer(answer),
        Err(error) => RequestResult::Error(format!("{error:#}")),
    };
    Request {
        sent_micros: micros(sent),
        took_micros: micros(start.elapsed()),
        result,
    }
}

/// Sleeps in short steps, so that a stall of this process counts as one step. A busy disk can block it for seconds.
async fn sleep_while_running(time: Duration) {
    const STEPS: u32 = 10;
    for _ in 0..STEPS {
        sleep(time / STEPS).await;
    }
}

/// Sends one request.
///
/// # Errors
/// If there is no answer, or the server reports an error.
pub(crate) async fn fetch(address: SocketAddr) -> anyhow::Result<Answer> {
    let stream = TcpStream::connect(address)
        .await
        .context("cannot connect")?;
    let (mut sender, connection) = http1::handshake::<_, Empty<Bytes>>(TokioIo::new(stream))
        .await
        .context("cannot speak HTTP")?;
    let request = hyper::Request::builder()
        .uri("/")
        .header(HOST, address.to_string())
        .body(Empty::new())
        .context("cannot build the request")?;
    let exchange = async {
        let response = sender.send_request(request).await.context("no response")?;
        let status = response.status();
        let body = response
            .into_body()
            .collect()
            .await
            .context("the response is incomplete")?
            .to_bytes();
        ensure!(
            status.is_success(),
            "{status}: {}",
            String::from_utf8_lossy(&body)
        );
        serde_json::from_slice(&body).context("the server is not a web pod of the demo")
    };
    // The connection is polled here too, so that it is closed with this request, also at its timeout.
    let mut exchange = pin!(exchange);
    tokio::select! {
        biased;
        answer = &mut exchange => answer,
        ended = connection => {
            ended.context("the connection broke")?;
            // The connection may have ended with the response.
            exchange.await
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_stall_of_the_client_fails_no_request() {
        let (server, limit) = (
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            Duration::from_secs(1),
        );
        let serve = async {
            let (mut stream, _) = server.accept().await.unwrap();
            // The client has the same thread.
            std::thread::sleep(limit * 2);
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream
                .write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"pod\":\"web\",\"cluster\":\"a\"}")
                .await
                .unwrap();
        };
        let (request, ()) = tokio::join!(request(server.local_addr().unwrap(), limit), serve);
        assert_eq!(request.cluster(), Some("a"), "{request:?}");
    }
}
