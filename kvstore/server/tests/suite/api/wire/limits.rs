//! Limits for metadata, nesting, unfinished requests and snapshots.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{FuturesUnordered, iter, pending};
use http::Request;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{AccessRules, ServiceSettings};
use landbridge_lab::wait_until_async;
use prost::Message;
use tokio::net::TcpStream;
use tonic::Code;

use super::{
    Both, Call, GRANT, PUT, RANGE, STATUS, TXN, decoded, flagged, framed, put, range, send,
};
use crate::api::conformance::assert_refused;
use crate::api::store::{Client, TestStore, within_timeout};

/// The limit is 1 MiB. etcd accepts 16 MiB for each stream of a connection.
#[tokio::test]
async fn the_size_of_metadata_is_limited() {
    let Some(both) = Both::start().await else {
        return;
    };
    for len in [12 << 10, 20 << 10, 200 << 10, 1000 << 10] {
        for path in [RANGE, STATUS] {
            let fits = Call::of(path, &range()).with("some-metadata", "m".repeat(len));
            let answer = both.agree("metadata that fits", true, fits).await;
            assert_eq!(answer.grpc.as_deref(), Some("0"), "{answer:?}");
        }
    }
    for len in [1100 << 10, 8 << 20] {
        let call = Call::of(RANGE, &range()).with("some-metadata", "m".repeat(len));
        match send(&both.ours.endpoint("http"), &call).await {
            Ok(answer) => assert_eq!((answer.http, answer.grpc), (431, None)),
            Err(error) => assert!(len == 8 << 20, "{error}"),
        }
        Client::connect(&both.ours.endpoint("http"), "a")
            .await
            .put("next", "")
            .await;
    }
    both.ours.stop().await;
}

/// A recursive parser without a limit would overflow the stack.
#[tokio::test]
async fn deeply_nested_messages_do_not_overflow_the_stack() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let mut txn = Vec::new();
    for _ in 0..5_000 {
        let mut op = vec![0x22];
        prost::encoding::encode_varint(txn.len() as u64, &mut op);
        op.append(&mut txn);
        txn = vec![0x12];
        prost::encoding::encode_varint(op.len() as u64, &mut txn);
        txn.append(&mut op);
    }
    let groups = [b"\xa3\x06".repeat(5_000), b"\xa4\x06".repeat(5_000)].concat();
    for (path, message) in [(TXN, &txn), (RANGE, &groups), (GRANT, &groups)] {
        let answer = send(&ours.endpoint("http"), &Call::new(path, [framed(message)]))
            .await
            .unwrap();
        assert!(
            !matches!(answer.grpc.as_deref(), None | Some("0")),
            "{path}: {answer:?}"
        );
    }
    let json = format!(
        "{}{{}}{}",
        r#"{"success":[{"request_txn":"#.repeat(5_000),
        "}]}".repeat(5_000)
    );
    let (status, _) = crate::api::http::post(&ours.endpoint("http"), "/v3/kv/txn", &json).await;
    assert!((400..500).contains(&status), "{status}");
    Client::connect(&ours.endpoint("http"), "a")
        .await
        .put("next", "")
        .await;
    ours.stop().await;
}

/// Large unfinished requests are buffered up to a limit, and refused beyond it. Cancelled ones make room for
/// others.
#[tokio::test]
async fn unfinished_requests_are_buffered_up_to_a_limit() {
    const BYTES: usize = 1 << 20;
    let settings = ServiceSettings {
        max_buffered_bytes: 16 * BYTES,
        ..ServiceSettings::default()
    };
    let ours = TestStore::start_with(AccessRules::Open, None, settings).await;
    let address = ours.address();
    let begin = framed(&put(BYTES).encode_to_vec()).slice(..BYTES);
    let packed = flagged(1, &vec![7; BYTES]).slice(..BYTES);
    let (nothing, metadata) = (Bytes::new(), "m".repeat(BYTES - 1024));
    // One request per connection, or many on one, which gets half of the limit. Compressed messages and
    // metadata count, too.
    for (connections, streams, held, begin, encoding, metadata) in [
        (30, 1, 16, &begin, "identity", ""),
        (1, 30, 8, &begin, "identity", ""),
        (30, 1, 16, &packed, "gzip", ""),
        (30, 1, 16, &nothing, "identity", &metadata),
        (1, 30, 8, &nothing, "identity", &metadata),
    ] {
        let mut answers = Vec::new();
        let mut senders = Vec::new();
        for _ in 0..connections {
            let tcp = TcpStream::connect(address).await.unwrap();
            let (sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp))
                    .await
                    .unwrap();
            tokio::spawn(connection);
            for _ in 0..streams {
                let request = Request::post(format!("http://{address}{PUT}"));
                let request = request
                    .header("content-type", "application/grpc")
                    .header("te", "trailers");
                let request = request
                    .header("grpc-encoding", encoding)
                    .header("some-metadata", metadata);
                let begun = iter([Ok::<_, hyper::Error>(Frame::data(begin.clone()))]);
                let request = request
                    .body(StreamBody::new(begun.chain(pending())))
                    .unwrap();
                answers.push(sender.clone().send_request(request));
            }
            senders.push(sender);
        }
        let mut answers: FuturesUnordered<_> = answers.into_iter().collect();
        for _ in held..connections * streams {
            let refused = within_timeout(answers.next()).await.unwrap().unwrap();
            let told = (
                refused.headers().get("grpc-status"),
                refused.headers().get("grpc-message"),
            );
            let is = (
                told.0.unwrap().as_bytes(),
                decoded(told.1.unwrap().to_str().unwrap()),
            );
            assert_eq!(is, (&b"8"[..], "etcdserver: too many requests".to_owned()));
        }
        // The others are still incomplete.
        assert_eq!(answers.len(), held);
        drop((answers, senders));
        let whole = Call::of(PUT, &put(BYTES));
        wait_until_async("there is room for a request", async || {
            send(&ours.endpoint("http"), &whole)
                .await
                .unwrap()
                .grpc
                .as_deref()
                == Some("0")
        })
        .await;
    }
    ours.stop().await;
}

/// Each snapshot that is being sent needs a thread. A client that does not read its snapshot keeps the
/// thread.
#[tokio::test]
async fn unread_snapshots_do_not_block_other_requests() {
    const MAX_SNAPSHOTS: usize = 16;
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    for n in 0..8 {
        client.put(&n.to_string(), &"v".repeat(1 << 20)).await;
    }
    let begin = async || {
        let channel = Client::connect(&ours.endpoint("http"), "a").await.channel;
        let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
        within_timeout(maintenance.snapshot(pb::SnapshotRequest {})).await
    };
    let mut unread = Vec::new();
    for _ in 0..MAX_SNAPSHOTS {
        unread.push(begin().await.unwrap());
    }
    let text = "etcdserver: too many requests";
    assert_refused(begin().await, Code::ResourceExhausted, text);
    client.put("another", "").await;
    drop(unread);
    wait_until_async("a snapshot is sent", begin).await;
    ours.stop().await;
}
