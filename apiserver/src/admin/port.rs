//! The admin API on a port of 127.0.0.1, which `clusterctl` reaches through a port-forward of Kubernetes.
//!
//! ```text
//! clusterctl ── TLS, token ──► this port ─┬─ TokenReview ─► Kubernetes API
//!                                         └─► the admin API, with the role of the token
//! ```
//!
//! Any process on the node can connect, so a client needs a token; see [`login`]. TLS prevents
//! another process from impersonating the apiserver on this port and collecting tokens.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::stream;
use k8s_openapi::api::authentication::v1::TokenReviewStatus;
use landbridge_api::login;
use landbridge_daemon::mutual_tls::{ServerFiles, accept};
use landbridge_kvstore_client::Backoff;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
    copy_bidirectional, duplex,
};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::warn;

use super::AdminContext;
use super::access::{Caller, Role, for_caller};
use crate::agents::token_review;

/// Maximum number of concurrent connections. Each `clusterctl` command needs one connection.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of concurrent token reviews. Further clients wait.
const MAX_REVIEWS: usize = 4;
/// The key under which a `TokenReview` response gives the token's ID. Searching the Kubernetes
/// audit log for this ID shows who created the token (Kubernetes 1.30 and newer).
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
const BUFFER_BYTES: usize = 64 << 10;
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Authenticates the clients of the admin port, and serves the admin API to them.
#[derive(Clone)]
struct Login {
    /// The namespace of the service accounts whose tokens grant access to the admin API.
    namespace: String,
    routes: Routes,
}

/// Binds the admin port, retrying until it is free. Failing instead would let any process on the
/// node take down the apiserver and its store by occupying the port.
async fn bind_with_retries(address: SocketAddr) -> TcpListener {
    let mut backoff = Backoff::default();
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => {
                warn!(%address, %error, "clusterctl cannot reach this apiserver: free the port of --admin-port");
            }
        }
        sleep(backoff.failed()).await;
    }
}

/// Serves the admin API on a loopback port until the future is dropped. Each connection runs in its
/// own task, and is authenticated with a Kubernetes token review.
///
/// # Errors
/// Fails if the server certificate is not available.
pub(super) async fn serve_port(
    context: &AdminContext,
    routes: Routes,
    kubernetes: kube::Client,
    namespace: String,
    port: u16,
) -> anyhow::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let listener = bind_with_retries(address).await;

    // Clients authenticate with tokens, so the server needs no CA for client certificates.
    let files = context
        .pki
        .server(&context.config.store.hosts(), SystemTime::now())?;
    let files = ServerFiles {
        ca: None,
        certificate: files.certificate,
        key: files.key,
    };

    let login = Login { namespace, routes };
    let (sender, mut connections) = mpsc::channel(1);
    let is_exempt_from_limit = |_user: &str| false;
    let mut accepting = std::pin::pin!(accept(
        listener,
        files,
        is_exempt_from_limit,
        MAX_CONNECTIONS,
        sender
    ));
    let mut clients = JoinSet::new();
    let reviews = Arc::new(Semaphore::new(MAX_REVIEWS));

    loop {
        tokio::select! {
            never = &mut accepting => never,
            Some(Ok(client)) = connections.recv() => {
                let kubernetes = kubernetes.clone();
                let reviews = Arc::clone(&reviews);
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
    /// Authenticates one client, and then serves the admin API on its connection.
    ///
    /// The client sends a token as its first line, which `review` checks with Kubernetes. The
    /// server replies with one line that either accepts the client or gives the reason for
    /// rejecting it.
    async fn serve<F: Future<Output = Result<TokenReviewStatus, String>>>(
        self,
        client: impl AsyncRead + AsyncWrite + Unpin,
        review: impl FnOnce(String) -> F,
    ) {
        let mut client = BufReader::new(client);
        let login = async {
            let mut token = String::new();
            let read = (&mut client)
                .take(login::MAX_LINE_BYTES)
                .read_line(&mut token)
                .await;
            read.map_err(|error| format!("cannot read the token: {error}"))?;
            let reviewed = review(token.trim_end().to_owned()).await?;
            caller_of(&reviewed, &self.namespace)
        };
        let caller = timeout(LOGIN_TIMEOUT, login).await;
        let caller =
            caller.unwrap_or_else(|_| Err("the token was not reviewed in time".to_owned()));

        let answer = caller.as_ref().map_or_else(
            |reason| reason.replace('\n', " "),
            |_| login::ACCEPTED.to_owned(),
        );
        // Ignore write errors, because the client may close the connection at any time.
        let _ = client.write_all(format!("{answer}\n").as_bytes()).await;
        let _ = client.flush().await;
        let Ok(caller) =
            caller.inspect_err(|reason| warn!(reason, "refused a client of the admin API"))
        else {
            return;
        };

        // The gRPC server spawns its own task for a connection. Connect it through an in-memory
        // pipe, which closes when this task ends and thereby also ends the server's task.
        let (mut client_end, server_end) = duplex(BUFFER_BYTES);
        let server = Server::builder().add_routes(for_caller(self.routes, caller));
        let served = server.serve_with_incoming(stream::iter([std::io::Result::Ok(server_end)]));
        drop(tokio::join!(
            served,
            copy_bidirectional(&mut client, &mut client_end)
        ));
    }
}

/// Returns the caller that a token review has identified.
///
/// # Errors
/// Returns the reason if the token belongs to neither the reader nor the admin service account.
fn caller_of(review: &TokenReviewStatus, namespace: &str) -> Result<Caller, String> {
    let user_of =
        |account, role| token_review::user_of(review, namespace, account).map(|user| (user, role));
    let (user, role) = user_of(login::READER_ACCOUNT, Role::Reader)
        .or_else(|_| user_of(login::ADMIN_ACCOUNT, Role::Administrator))?;
    let token = user
        .extra
        .unwrap_or_default()
        .remove(CREDENTIAL_ID)
        .unwrap_or_default();
    let login: Vec<_> = user.username.into_iter().chain(token).collect();
    Ok(Caller {
        role,
        login: Some(login.join(", ").into()),
    })
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use k8s_openapi::api::authentication::v1::UserInfo;
    use landbridge_api::admin::admin_client::AdminClient;
    use landbridge_api::admin::{DrainRequest, GetStatusRequest};
    use landbridge_api::certificates::AUDIENCE;
    use tonic::Code;
    use tonic::transport::Endpoint;

    use super::*;

    /// Here, a token is the name of its service account.
    async fn review(token: String) -> Result<TokenReviewStatus, String> {
        let username = Some(format!("system:serviceaccount:{token}"));
        let extra = Some([(CREDENTIAL_ID.to_owned(), vec!["JTI=7".to_owned()])].into());
        Ok(TokenReviewStatus {
            authenticated: Some(!token.is_empty()),
            audiences: Some(vec![AUDIENCE.to_owned()]),
            user: Some(UserInfo {
                username,
                extra,
                ..UserInfo::default()
            }),
            error: None,
        })
    }

    /// Returns the codes of a call that reads and of one that changes, or why the login is refused.
    async fn call_with(token: &str) -> Result<[Code; 2], String> {
        // It has no services, so a call that gets through is unimplemented.
        let login = Login {
            namespace: "system".to_owned(),
            routes: Routes::default(),
        };
        let (client, server) = duplex(1024);
        let _server =
            tokio_util::task::AbortOnDropHandle::new(tokio::spawn(login.serve(server, review)));
        let mut client = BufReader::new(client);
        let mut answer = String::new();
        client
            .write_all(format!("{token}\n").as_bytes())
            .await
            .unwrap();
        client.read_line(&mut answer).await.unwrap();
        if answer.trim_end() != login::ACCEPTED {
            assert_eq!(
                client.read_line(&mut answer).await.unwrap(),
                0,
                "the connection ends"
            );
            return Err(answer);
        }
        let mut client = Some(TokioIo::new(client));
        let connector = tower::service_fn(move |_| std::future::ready(client.take().ok_or("used")));
        let mut api = AdminClient::new(
            Endpoint::from_static("http://api")
                .connect_with_connector(connector)
                .await
                .unwrap(),
        );
        let read = api
            .get_status(GetStatusRequest::default())
            .await
            .unwrap_err();
        Ok([
            read.code(),
            api.drain(DrainRequest::default()).await.unwrap_err().code(),
        ])
    }

    #[tokio::test]
    async fn the_service_account_of_the_token_decides_what_a_client_may_do() {
        for (token, expected) in [
            ("", "the token is not valid"),
            ("system:landbridge-agent", "the token belongs to"),
            ("other:landbridge-admin", "the token belongs to"),
            ("other:landbridge-reader", "the token belongs to"),
        ] {
            let refusal = call_with(token).await.unwrap_err();
            assert!(refusal.starts_with(expected), "{token}: {refusal}");
        }
        assert_eq!(
            call_with("system:landbridge-admin").await,
            Ok([Code::Unimplemented; 2])
        );
        assert_eq!(
            call_with("system:landbridge-reader").await,
            Ok([Code::Unimplemented, Code::PermissionDenied])
        );
    }

    #[tokio::test]
    async fn the_log_has_the_id_of_the_token() {
        let caller = caller_of(
            &review("system:landbridge-admin".to_owned()).await.unwrap(),
            "system",
        )
        .unwrap();
        assert_eq!(
            caller.login.as_deref(),
            Some("system:serviceaccount:system:landbridge-admin, JTI=7")
        );
    }
}
