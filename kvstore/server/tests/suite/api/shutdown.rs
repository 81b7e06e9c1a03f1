//! Shutdown and restart.

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{Access, AccessRules, Server, ServerOptions};
use tonic::Code;

use crate::api::store::{Client, TestStore, engine_options, within_timeout};

#[tokio::test]
async fn streams_end_with_an_error_and_data_survives_a_restart() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("a"),
            ..Default::default()
        })
        .await;
    let revision = client.put("a", "1").await;
    assert_eq!(watch.next_event().await.events.len(), 1);
    let header = client
        .range(client.range_of("a", "b"))
        .await
        .unwrap()
        .header
        .unwrap();

    let TestStore {
        server,
        access,
        dir,
    } = ours;
    let stopped = tokio::spawn(server.shutdown());
    let end = watch.responses.message().await.unwrap_err();
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
    within_timeout(stopped).await.unwrap().unwrap();

    let options = ServerOptions {
        engine: engine_options(dir.path()),
        listen: vec!["http://127.0.0.1:0".parse().unwrap()],
        listen_metrics: Vec::new(),
        advertise: Vec::new(),
        tls: None,
        access: Access::Rules(access.subscribe()),
        web_pages: landbridge_kvstore_server::WebPages::default(),
    };
    let server = Server::start(options).await.unwrap();
    let client = Client::connect(&format!("http://{}", server.local_addr().unwrap()), "a").await;
    assert_eq!(client.get("a").await.unwrap().mod_revision(), revision);
    let again = client
        .range(client.range_of("a", "b"))
        .await
        .unwrap()
        .header
        .unwrap();
    assert_eq!(
        (again.cluster_id, again.member_id),
        (header.cluster_id, header.member_id)
    );
    within_timeout(server.shutdown()).await.unwrap();
}

#[tokio::test]
async fn the_server_stops_although_a_client_reads_nothing() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("a"),
            ..Default::default()
        })
        .await;
    // More than the flow control window of a stream.
    for _ in 0..20 {
        let value = vec![b'x'; 1_000_000].into();
        let request = pb::PutRequest {
            key: client.key("a"),
            value,
            ..Default::default()
        };
        within_timeout(client.kv().put(request)).await.unwrap();
    }
    ours.stop().await;
}
