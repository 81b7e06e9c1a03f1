//! The admin API on a port of 127.0.0.1, which `clusterctl` reaches through a port-forward of Kubernetes.
//!
//! ```text
//! clusterctl ── TLS, token ──► this port ─┬─ TokenReview ─► Kubernetes API
//!                                         └─► Unix socket of the admin API
//! ```
//!
//! All processes of the node can connect, so a client needs a token; see [`login`]. With TLS, no other process can take the port
//! and collect tokens.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::authentication::v1::TokenReviewStatus;
use landbridge_api::login;
use landbridge_daemon::mutual_tls::{ServerFiles, accept};
use landbridge_kvstore_client::Backoff;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
    copy_bidirectional,
};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::AdminContext;
use crate::agents::token_review;

/// Connections at the same time. Each command needs one.
const MAX_CONNECTIONS: usize = 256;
/// Tokens that are reviewed at the same time. Further clients wait.
const MAX_REVIEWS: usize = 4;
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards the connections of administrators.
#[derive(Clone)]
struct Login {
    /// Namespace of the service account.
    namespace: String,
    admin_socket: PathBuf,
}

/// Serves until the future is dropped.
///
/// # Errors
/// If there is no certificate.
pub async fn serve_port(
    context: Arc<AdminContext>,
    kubernetes: kube::Client,
    namespace: String,
    port: u16,
) -> anyhow::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut backoff = Backoff::default();
    // Any process of the node can take the port. That must not stop the store.
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                warn!(%address, %error, "clusterctl cannot reach this apiserver: free the port of --admin-port");
            }
        }
        sleep(backoff.failed()).await;
    };
    let files = context.pki.server(&context.config.hosts(), SystemTime::now())?;
    let files = ServerFiles { ca: None, certificate: files.certificate, key: files.key };
    let login = Login { namespace, admin_socket: context.config.admin_socket.clone() };
    let (sender, mut connections) = mpsc::channel(1);
    let mut accepting = std::pin::pin!(accept(listener, files, |_: &str| false, MAX_CONNECTIONS, sender));
    let (mut clients, reviews) = (JoinSet::new(), Arc::new(Semaphore::new(MAX_REVIEWS)));
    loop {
        tokio::select! {
            never = &mut accepting => never,
            Some(Ok(client)) = connections.recv() => {
                let (kubernetes, reviews) = (kubernetes.clone(), Arc::clone(&reviews));
                let review = move |token| async move {
                    let _permit = reviews.acquire().await;
                    token_review::review(&kubernetes, token).await
                };
                clients.spawn(login.clone().serve(client, review));
            }
            Some(_) = clients.join_next() => {}
        }
    }
}

impl Login {
    async fn serve<F: Future<Output = Result<TokenReviewStatus, String>>>(
        self,
        client: impl AsyncRead + AsyncWrite + Unpin,
        review: impl FnOnce(String) -> F,
    ) {
        let mut client = BufReader::new(client);
        let login = async {
            let mut token = String::new();
            let read = (&mut client).take(login::MAX_LINE_BYTES).read_line(&mut token).await;
            read.map_err(|error| format!("cannot read the token: {error}"))?;
            let reviewed = review(token.trim_end().to_owned()).await?;
            token_review::user_of(&reviewed, &self.namespace, login::SERVICE_ACCOUNT)?;
            let api = UnixStream::connect(&self.admin_socket).await;
            api.map_err(|error| format!("cannot connect to {}: {error}", self.admin_socket.display()))
        };
        let api = timeout(LOGIN_TIMEOUT, login).await;
        let api = api.unwrap_or_else(|_| Err("the token was not reviewed in time".to_owned()));
        let answer =
            api.as_ref().map_or_else(|reason| reason.replace('\n', " "), |_| login::ACCEPTED.to_owned());
        // Either side may end the connection at any time.
        let _ = client.write_all(format!("{answer}\n").as_bytes()).await;
        let _ = client.flush().await;
        match api {
            Ok(mut api) => drop(copy_bidirectional(&mut client, &mut api).await),
            Err(reason) => warn!(reason, "refused a client of the admin API"),
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::authentication::v1::UserInfo;
    use landbridge_api::certificates::AUDIENCE;
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn only_an_administrator_reaches_the_admin_api() {
        let folder = tempfile::tempdir().unwrap();
        let login = Login { namespace: "system".to_owned(), admin_socket: folder.path().join("admin.sock") };
        let listener = UnixListener::bind(&login.admin_socket).unwrap();
        let _echo = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
            let (mut from, mut to) = listener.accept().await.unwrap().0.into_split();
            tokio::io::copy(&mut from, &mut to).await.unwrap();
        }));
        // Here, a token is the name of its service account.
        let review = |token: String| async move {
            let username = Some(format!("system:serviceaccount:{token}"));
            Ok(TokenReviewStatus {
                authenticated: Some(!token.is_empty()),
                audiences: Some(vec![AUDIENCE.to_owned()]),
                user: Some(UserInfo { username, ..UserInfo::default() }),
                error: None,
            })
        };
        for (token, expected) in [
            ("", "the token is not valid"),
            ("system:landbridge-agent", "the token is of"),
            ("other:landbridge-admin", "the token is of"),
            ("system:landbridge-admin", "ok\nrequest"),
        ] {
            let (mut client, server) = tokio::io::duplex(1024);
            client.write_all(format!("{token}\nrequest").as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            login.clone().serve(server, review).await;
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with(expected), "{token}: {answer}");
            assert_eq!(answer.contains("request"), expected.contains("request"), "{token}: {answer}");
        }
    }
}
