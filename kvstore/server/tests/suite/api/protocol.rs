//! gRPC features beside etcd's calls: reflection, streamed ranges, client versions, timeouts and pings.

use std::time::Duration;

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{AccessRules, ServiceSettings};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use crate::api::conformance::assert_refused;
use crate::api::store::{Client, TestStore, within_timeout};

#[tokio::test]
async fn reflection_lists_all_services() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let ask = tonic_reflection::pb::v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::new(client.channel.clone());
    let mut answers = reflection
        .server_reflection_info(tokio_stream::once(ask))
        .await
        .unwrap()
        .into_inner();
    let answer = answers
        .message()
        .await
        .unwrap()
        .unwrap()
        .message_response
        .unwrap();
    let MessageResponse::ListServicesResponse(list) = answer else {
        panic!("{answer:?}")
    };
    let names: Vec<_> = list
        .service
        .iter()
        .map(|service| &service.name[..])
        .collect();
    let expected = [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "etcdserverpb.Auth",
        "v3lockpb.Lock",
        "v3electionpb.Election",
        "grpc.health.v1.Health",
    ];
    for service in expected {
        assert!(names.contains(&service), "{service} is not among {names:?}");
    }
    drop(answers);
    ours.stop().await;
}

#[tokio::test]
async fn a_streamed_range_equals_the_range() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    for number in 0..50 {
        client.put(&format!("{number:02}"), "value").await;
    }
    let all = client.range_of("", "a");
    let requests = [
        all.clone(),
        pb::RangeRequest {
            limit: 7,
            ..all.clone()
        },
        pb::RangeRequest {
            limit: 30,
            keys_only: true,
            ..all.clone()
        },
        pb::RangeRequest {
            count_only: true,
            ..all.clone()
        },
        pb::RangeRequest {
            revision: 20,
            serializable: true,
            ..all.clone()
        },
        pb::RangeRequest {
            key: client.key("07"),
            ..Default::default()
        },
        pb::RangeRequest {
            key: client.key("none"),
            ..Default::default()
        },
        pb::RangeRequest {
            key: client.key("07"),
            range_end: "\0".into(),
            ..Default::default()
        },
    ];
    for request in requests {
        let expected = client.range(request.clone()).await.unwrap();
        let mut parts = client
            .kv()
            .range_stream(request.clone())
            .await
            .unwrap()
            .into_inner();
        let mut merged = pb::RangeResponse::default();
        while let Some(part) = within_timeout(parts.message()).await.unwrap() {
            let part = part.range_response.unwrap();
            assert!(merged.header.is_none(), "only the last part has a header");
            merged.kvs.extend(part.kvs);
            merged = pb::RangeResponse {
                kvs: merged.kvs,
                ..part
            };
        }
        assert_eq!(merged, expected, "{request:?}");
    }
    // Without an order, the keys are not sorted by anything else.
    let without_order = pb::RangeRequest {
        sort_target: 2,
        ..all.clone()
    };
    client.kv().range_stream(without_order).await.unwrap();
    let sorted = pb::RangeRequest {
        sort_target: 3,
        sort_order: 1,
        ..all.clone()
    };
    let text = "RangeStream does not support custom sort orders";
    assert_refused(
        client.kv().range_stream(sorted).await,
        Code::Unimplemented,
        text,
    );
    let filtered = pb::RangeRequest {
        max_mod_revision: 3,
        ..all
    };
    let text = "RangeStream does not support revision filters";
    assert_refused(
        client.kv().range_stream(filtered).await,
        Code::Unimplemented,
        text,
    );
    let text = "etcdserver: key is not provided";
    let nothing = client.kv().range_stream(pb::RangeRequest::default()).await;
    assert_refused(nothing, Code::InvalidArgument, text);
    ours.stop().await;
}

#[tokio::test]
async fn a_streamed_range_has_no_large_parts() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    // After many small keys, a part would have many large ones.
    for number in 0..100 {
        let len = if number < 70 { 10 } else { 1 << 20 };
        client.put(&format!("{number:02}"), &"x".repeat(len)).await;
    }
    let mut parts = client
        .kv()
        .range_stream(client.range_of("", "a"))
        .await
        .unwrap()
        .into_inner();
    let mut keys = 0;
    while let Some(part) = within_timeout(parts.message()).await.unwrap() {
        assert!(part.encoded_len() < 2 << 20, "{}", part.encoded_len());
        keys += part.range_response.unwrap().kvs.len();
    }
    assert_eq!(keys, 100);
    ours.stop().await;
}

#[tokio::test]
async fn the_client_api_version_must_be_text() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut request = Request::new(client.range_of("a", "b"));
    request
        .metadata_mut()
        .insert("client-api-version", "3.5".parse().unwrap());
    client.kv().range(request).await.unwrap();
    let mut request = Request::new(client.range_of("a", "b"));
    request.metadata_mut().insert(
        "client-api-version",
        MetadataValue::try_from(&b"3.\xff"[..]).unwrap(),
    );
    let text = "etcdserver: invalid client api version";
    assert_refused(
        client.kv().range(request).await,
        Code::InvalidArgument,
        text,
    );
    ours.stop().await;
}

#[tokio::test]
async fn a_client_that_sends_no_request_is_disconnected() {
    // Long enough for the client below.
    let head_timeout = Duration::from_secs(1);
    let settings = ServiceSettings {
        head_timeout,
        ..ServiceSettings::default()
    };
    let ours = TestStore::start_with(AccessRules::Open, None, settings).await;
    let endpoint = ours.endpoint("http");
    let client = Client::connect(&endpoint, "a").await;
    for said in [
        &b""[..],
        b"PRI * HTTP/2.0\r\n",
        b"GET /health HTTP/1.1\r\nhost: a\r\nslow",
    ] {
        let mut tcp = TcpStream::connect(endpoint.split_once("://").unwrap().1)
            .await
            .unwrap();
        tcp.write_all(said).await.unwrap();
        let mut answer = Vec::new();
        // With a response or without, the connection ends.
        let _ = within_timeout(tcp.read_to_end(&mut answer)).await;
    }
    // An idle HTTP/2 connection stays open.
    client.put("a", "1").await;
    ours.stop().await;
}

/// In HTTP/2 (RFC 9113), a frame has a length of three bytes, a type, flags and a stream. SETTINGS is type 4,
/// and its setting 3 is `MAX_CONCURRENT_STREAMS`. PING is type 6.
#[tokio::test]
async fn a_client_receives_the_stream_limit_and_is_disconnected_if_it_ignores_pings() {
    let settings = ServiceSettings {
        max_streams: 7,
        ping_interval: Some(Duration::from_millis(50)),
        ping_timeout: Duration::from_millis(50),
        ..ServiceSettings::default()
    };
    let ours = TestStore::start_with(AccessRules::Open, None, settings).await;
    let endpoint = ours.endpoint("http");
    let mut tcp = TcpStream::connect(endpoint.split_once("://").unwrap().1)
        .await
        .unwrap();
    tcp.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    let mut said = Vec::new();
    within_timeout(tcp.read_to_end(&mut said)).await.unwrap();
    let (mut frames, mut kinds, mut streams) = (&said[..], Vec::new(), None);
    while let [high, middle, low, kind, rest @ ..] = frames {
        let length = usize::from(*high) << 16 | usize::from(*middle) << 8 | usize::from(*low);
        let (payload, next) = rest[5..].split_at(length);
        kinds.push(*kind);
        let max = payload
            .as_chunks::<6>()
            .0
            .iter()
            .find(|setting| *kind == 4 && setting[..2] == [0, 3]);
        streams = streams.or(max.map(|setting| setting[2..].to_vec()));
        frames = next;
    }
    assert_eq!(streams, Some(vec![0, 0, 0, 7]));
    assert!(kinds.contains(&6), "{kinds:?}");
    // A client that answers pings stays connected.
    Client::connect(&endpoint, "a").await.put("a", "1").await;
    ours.stop().await;
}
