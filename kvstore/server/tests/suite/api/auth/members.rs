//! Users and tokens in a cluster: all members know them.

use std::path::Path;
use std::time::{Duration, Instant};

use landbridge_kvstore_server::engine::{
    ClusterOptions, ClusterState, EngineOptions, InitialMember, PeerOptions,
};
use landbridge_kvstore_server::{
    Access, AuthOptions, AuthToken, ListenAddress, ListenUrl, Server, ServerOptions,
};
use landbridge_kvstore_store::Store;
use landbridge_lab::wait_until_async;
use tonic::Code;

use super::{User, assert_denied, cheap_passwords};
use crate::api::store::{Client, engine_options, within_timeout};

const MEMBERS: usize = 3;

/// Long enough to keep the leader on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// So many that the log does not reach back far enough for a member that missed them. It receives a snapshot.
const PUTS: u64 = 200;

/// Starts a member that listens on a Unix socket in `dir` and often takes a snapshot.
async fn start(dir: &Path, number: usize, options: AuthOptions) -> Server {
    let socket = |number: usize| dir.join(format!("{number}.peer"));
    let member = |number: usize| InitialMember {
        name: number.to_string(),
        peer_urls: vec![format!("unix://{}", socket(number).display())],
    };
    let initial: Vec<InitialMember> = (0..MEMBERS).map(member).collect();
    let listen = ListenUrl {
        tls: false,
        address: ListenAddress::Unix(socket(number)),
    };
    let advertise = initial[number].peer_urls.clone();
    let engine = EngineOptions {
        peers: PeerOptions {
            listen: vec![listen],
            advertise,
            tls: None,
        },
        cluster: ClusterOptions {
            initial,
            state: ClusterState::New,
            token: "test".to_owned(),
            force_new: false,
        },
        name: number.to_string(),
        snapshot_entries: 20,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat: Duration::from_millis(100),
        ..engine_options(&dir.join(format!("data-{number}")))
    };
    let options = ServerOptions {
        engine,
        listen: vec![ListenUrl::http("127.0.0.1:0".parse().unwrap())],
        listen_metrics: Vec::new(),
        advertise: vec![format!("http://{number}.example:2379")],
        tls: None,
        access: Access::Store(options),
        web_pages: landbridge_kvstore_server::WebPages::default(),
    };
    Server::start(options).await.unwrap()
}

async fn anonymous(server: &Server) -> User {
    User::anonymous(
        Client::connect(&format!("http://{}", server.local_addr().unwrap()), "")
            .await
            .channel,
    )
}

/// Waits until a member has applied a revision.
async fn catches_up(server: &Server, revision: i64) {
    wait_until_async("the member has applied the revision", async || {
        server.engine().read(Store::revision) >= revision
    })
    .await;
}

/// Puts a key, and retries while the leader changes: two members may be slow on a busy machine.
async fn put_until_done(user: &User, key: &'static str) -> i64 {
    loop {
        match user.put(key).await {
            Ok(response) => return response.into_inner().header.unwrap().revision,
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simple_token_is_valid_on_all_members() {
    check_tokens_on_all_members(cheap_passwords()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signed_token_is_valid_on_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret").unwrap();
    let token = format!("jwt,sign-method=HS256,priv-key={},ttl=10m", key.display())
        .parse()
        .unwrap();
    check_tokens_on_all_members(AuthOptions {
        token,
        ..cheap_passwords()
    })
    .await;
}

async fn check_tokens_on_all_members(options: AuthOptions) {
    let dir = tempfile::tempdir().unwrap();
    let starts = (0..MEMBERS).map(|number| start(dir.path(), number, options.clone()));
    let mut servers = futures_util::future::join_all(starts).await;
    let mut channels = Vec::new();
    for server in &servers {
        channels.push(anonymous(server).await);
    }
    let root = channels[0].enable_auth().await;
    root.add_user_with_role("ann", &[(2, "a", "b")]).await;
    for by in &channels {
        let ann = by.log_in("ann", "secret").await;
        for user in &channels {
            let there = User {
                channel: user.channel.clone(),
                ..ann.clone()
            };
            there.put("a").await.unwrap();
            there.get("a", "").await.unwrap();
            assert_denied(there.put("b").await);
            assert_denied(there.get("a", "c").await);
        }
    }

    // One member is stopped while the others change ann's permissions, and receives a snapshot later.
    let away = servers.pop().unwrap();
    within_timeout(away.shutdown()).await.unwrap();
    let ann = channels[0].log_in("ann", "secret").await;
    let root = channels[1].log_in("root", "secret").await;
    root.grant("ann", 2, "c", "d").await.unwrap();
    let ann = match options.token {
        // The token contains the revision of users and roles, and is outdated.
        AuthToken::Jwt(_) => channels[0].log_in("ann", "secret").await,
        AuthToken::Simple | AuthToken::None => ann,
    };
    let back = loop {
        let (stopped, mut puts, mut revision) = (Instant::now(), 0, 0);
        // The leader keeps the log for members that it heard within the election timeout.
        while puts < PUTS || stopped.elapsed() < 2 * ELECTION_TIMEOUT {
            revision = within_timeout(put_until_done(&ann, "c")).await;
            puts += 1;
        }
        let back = start(dir.path(), 2, options.clone()).await;
        catches_up(&back, revision).await;
        // If a slow machine took no snapshot, the log still contains everything. Try again.
        if back.engine().counters().requests_applied.get() < PUTS {
            break back;
        }
        within_timeout(back.shutdown()).await.unwrap();
    };
    let anonymous = anonymous(&back).await;
    let there = User {
        channel: anonymous.channel.clone(),
        ..ann.clone()
    };
    match options.token {
        AuthToken::Jwt(_) => drop(there.put("c").await.unwrap()),
        // As in etcd, the snapshot does not contain the token, and clients log in again. The member knows the
        // token only if it received the login before the snapshot.
        AuthToken::Simple | AuthToken::None => {
            if let Err(refused) = there.put("c").await {
                let text = "etcdserver: invalid auth token";
                assert_eq!(
                    (refused.code(), refused.message()),
                    (Code::Unauthenticated, text)
                );
            }
        }
    }
    let again = anonymous.log_in("ann", "secret").await;
    again.put("c").await.unwrap();
    assert_denied(again.put("b").await);
    let elsewhere = User {
        channel: channels[1].channel.clone(),
        ..again
    };
    elsewhere.put("c").await.unwrap();
    for server in servers.into_iter().chain([back]) {
        within_timeout(server.shutdown()).await.unwrap();
    }
}
