//! What a learner serves. Verified with a learner of etcd 3.5.16.

use std::path::Path;

use http::uri::PathAndQuery;
use landbridge_kvstore_server::engine::{
    ClusterOptions, ClusterState, EngineOptions, InitialMember, PeerOptions,
};
use landbridge_kvstore_server::grpc::proto::{DESCRIPTORS, etcdserverpb as pb};
use landbridge_kvstore_server::{
    Access, AccessRules, ListenAddress, ListenUrl, Server, ServerOptions,
};
use landbridge_lab::wait_until_async;
use pb::cluster_client::ClusterClient;
use pb::maintenance_client::MaintenanceClient;
use prost_reflect::DescriptorPool;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::api::conformance::assert_refused;
use crate::api::store::{Client, engine_options, within_timeout};

const REFUSAL: &str = "etcdserver: rpc not supported for learner";

/// Starts the last member of `names`. Other members reach it through a Unix socket in `dir`.
async fn start(dir: &Path, names: &[&str], state: ClusterState) -> Server {
    let socket = |name: &str| dir.join(format!("{name}.peer"));
    let initial: Vec<InitialMember> = names
        .iter()
        .map(|name| InitialMember {
            name: (*name).to_owned(),
            peer_urls: peer_urls(dir, name),
        })
        .collect();
    let own = initial.last().unwrap().clone();
    let listen = ListenUrl {
        tls: false,
        address: ListenAddress::Unix(socket(&own.name)),
    };
    let engine = EngineOptions {
        peers: PeerOptions {
            listen: vec![listen],
            advertise: own.peer_urls,
            tls: None,
        },
        cluster: ClusterOptions {
            initial,
            state,
            token: "test".to_owned(),
            force_new: false,
        },
        name: own.name.clone(),
        ..engine_options(&dir.join(own.name))
    };
    let (_, rules) = watch::channel(AccessRules::Open);
    let options = ServerOptions {
        engine,
        listen: vec![ListenUrl::http("127.0.0.1:0".parse().unwrap())],
        listen_metrics: Vec::new(),
        advertise: vec!["http://store.example:2379".to_owned()],
        tls: None,
        access: Access::Rules(rules),
        web_pages: landbridge_kvstore_server::WebPages::default(),
    };
    within_timeout(Box::pin(Server::start(options)))
        .await
        .unwrap()
}

fn peer_urls(dir: &Path, name: &str) -> Vec<String> {
    vec![format!(
        "unix://{}",
        dir.join(format!("{name}.peer")).display()
    )]
}

async fn client(server: &Server) -> Client {
    Client::connect(&format!("http://{}", server.local_addr().unwrap()), "a").await
}

/// Calls a method with an empty message, and waits for the first response.
async fn call(channel: &Channel, path: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let (path, codec) = (
        PathAndQuery::try_from(path).unwrap(),
        ProstCodec::<(), ()>::default(),
    );
    let mut answers = within_timeout(client.server_streaming(Request::new(()), path, codec))
        .await?
        .into_inner();
    within_timeout(answers.message()).await.map(drop)
}

/// Returns the paths of all methods of the API and the health service.
fn methods() -> Vec<String> {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let services = pool.services().collect::<Vec<_>>();
    let methods = services.iter().flat_map(|service| {
        service
            .methods()
            .map(|method| format!("/{}/{}", service.full_name(), method.name()))
            .collect::<Vec<_>>()
    });
    let health = ["Check", "Watch"].map(|method| format!("/grpc.health.v1.Health/{method}"));
    methods.chain(health).collect()
}

#[tokio::test]
async fn a_learner_serves_only_status_snapshots_and_serializable_ranges() {
    let dir = tempfile::tempdir().unwrap();
    let voter = Box::pin(start(dir.path(), &["voter"], ClusterState::New)).await;
    let to_voter = client(&voter).await;
    to_voter.put("key", "value").await;
    let mut members = ClusterClient::new(to_voter.channel.clone());
    let request = pb::MemberAddRequest {
        peer_ur_ls: peer_urls(dir.path(), "learner"),
        is_learner: true,
    };
    let id = members
        .member_add(request)
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap()
        .id;
    let learner = Box::pin(start(
        dir.path(),
        &["voter", "learner"],
        ClusterState::Existing,
    ))
    .await;
    let to_learner = client(&learner).await;

    // It learns from the log that it is a learner.
    let mut maintenance = MaintenanceClient::new(to_learner.channel.clone());
    wait_until_async("the member is a learner", async || {
        maintenance
            .status(pb::StatusRequest {})
            .await
            .unwrap()
            .into_inner()
            .is_learner
    })
    .await;
    let serializable = pb::RangeRequest {
        serializable: true,
        ..to_learner.range_of("key", "kez")
    };
    wait_until_async("the learner has the key", async || {
        !to_learner
            .range(serializable.clone())
            .await
            .unwrap()
            .kvs
            .is_empty()
    })
    .await;
    let linearizable = pb::RangeRequest {
        serializable: false,
        ..serializable
    };
    assert_refused(
        to_learner.range(linearizable.clone()).await,
        Code::Unavailable,
        REFUSAL,
    );
    // etcd's clients try another member after this code, or after the other one if they are older.
    for (version, code) in [
        ("3.5.16", Code::Unavailable),
        ("3.6.0", Code::FailedPrecondition),
        ("3.10", Code::FailedPrecondition),
    ] {
        let mut request = Request::new(linearizable.clone());
        request
            .metadata_mut()
            .insert("client-api-version", version.parse().unwrap());
        let refused = pb::kv_client::KvClient::new(to_learner.channel.clone())
            .range(request)
            .await;
        assert_refused(refused, code, REFUSAL);
    }

    let all = methods();
    assert!(all.len() > 40, "{all:?}");
    for path in all {
        let outcome = call(&to_learner.channel, &path).await;
        match path.as_str() {
            "/etcdserverpb.Maintenance/Status" => outcome.unwrap(),
            "/etcdserverpb.Maintenance/Snapshot" => {
                assert!(outcome.err().is_none_or(|error| error.message() != REFUSAL));
            }
            _ => {
                let refusal = outcome.unwrap_err();
                assert_eq!(
                    (refusal.code(), refusal.message()),
                    (Code::Unavailable, REFUSAL),
                    "{path}"
                );
            }
        }
    }

    // After the promotion it serves everything.
    wait_until_async("the learner is promoted", async || {
        members
            .member_promote(pb::MemberPromoteRequest { id })
            .await
    })
    .await;
    wait_until_async("linearizable ranges are served", async || {
        to_learner.range(linearizable.clone()).await
    })
    .await;
    within_timeout(learner.shutdown()).await.unwrap();
    within_timeout(voter.shutdown()).await.unwrap();
}
