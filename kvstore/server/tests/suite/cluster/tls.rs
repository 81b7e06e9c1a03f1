//! TLS between members.

use std::fs;

use http::uri::PathAndQuery;
use landbridge_lab::wait_until_async;
use tonic::transport::ClientTlsConfig;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::cluster::harness::{Cluster, block_on, put, value};
use crate::pki::{Ca, client_tls, connect};

/// A call that needs no metadata.
const MEMBERS: &str = "/landbridge.raft.v1.Peer/Members";

/// Calls a member. The outer error is one of the connection, the inner one an answer of the member.
async fn ask(endpoint: &str, tls: ClientTlsConfig) -> Result<Result<(), Status>, String> {
    let channel = connect(endpoint, tls)
        .await
        .map_err(|error| format!("{error:?}"))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| format!("{error:?}"))?;
    let path = PathAndQuery::from_static(MEMBERS);
    match client
        .unary(Request::new(()), path, ProstCodec::<(), ()>::default())
        .await
    {
        // With TLS 1.3 the client learns only here that its certificate was refused.
        Err(status) if std::error::Error::source(&status).is_some() => Err(format!("{status:?}")),
        answer => Ok(answer.map(drop)),
    }
}

#[test]
fn members_with_certificates_of_the_same_ca_form_a_cluster() {
    block_on(async {
        let ca = Ca::new("ours");
        let mut cluster = Cluster::with(3, Some(ca.server_files()));
        cluster.start().await;
        for number in 0..3 {
            cluster
                .engine(number)
                .propose(put(format!("by/{number}"), "x"))
                .await
                .unwrap();
        }
        cluster.assert_converged().await;

        let gone = cluster.leader().await;
        cluster.stop(gone).await;
        let leader = cluster.leader().await;
        cluster
            .engine(leader)
            .propose(put("by/two", "x"))
            .await
            .unwrap();
        cluster.assert_converged().await;
        cluster.restart(gone).await;
        cluster.assert_converged().await;
        assert_eq!(value(cluster.engine(gone), "by/two").as_deref(), Some("x"));

        let added = cluster.add(gone, false).await;
        cluster
            .engine(added)
            .propose(put("by/added", "x"))
            .await
            .unwrap();
        cluster.assert_converged().await;
        for (number, engine) in cluster.running() {
            assert!(
                engine.status().peer_urls[0].starts_with("https://"),
                "member {number}"
            );
            assert_eq!(
                value(engine, "by/added").as_deref(),
                Some("x"),
                "member {number}"
            );
        }
        cluster.shutdown().await;
    });
}

#[test]
fn clients_without_a_certificate_of_the_ca_are_refused() {
    block_on(async {
        let (ca, other) = (Ca::new("ours"), Ca::new("theirs"));
        let mut cluster = Cluster::with(1, Some(ca.server_files()));
        cluster.start().await;
        let https = cluster.engine(0).status().peer_urls[0].clone();
        let http = https.replace("https:", "http:");

        ask(&https, client_tls(&ca.pem(), Some(&ca.sign("member"))))
            .await
            .unwrap()
            .unwrap();
        ask(&https, client_tls(&ca.pem(), Some(&other.sign("member"))))
            .await
            .unwrap_err();
        ask(&https, client_tls(&ca.pem(), None)).await.unwrap_err();
        ask(&http, ClientTlsConfig::new()).await.unwrap_err();
        // The member still works.
        cluster.engine(0).propose(put("key", "x")).await.unwrap();
        cluster.shutdown().await;
    });
}

#[test]
fn a_member_with_certificates_of_another_ca_joins_once_they_are_replaced() {
    block_on(async {
        let (ca, other) = (Ca::new("ours"), Ca::new("theirs"));
        let mut cluster = Cluster::with(3, Some(ca.server_files()));
        let foreign = other.server_files();
        cluster.nodes[2].options.peers.tls = Some(foreign.clone().into());
        cluster.start_until_leader().await;
        cluster.engine(0).propose(put("key", "x")).await.unwrap();
        cluster.engine(1).propose(put("key", "y")).await.unwrap();
        let alone = cluster.engine(2);
        assert_eq!((alone.status().leader, value(alone, "key")), (None, None));

        // The certificates are read for each connection, so no restart is needed.
        let right = ca.server_files();
        fs::copy(&right.certificate, &foreign.certificate).unwrap();
        fs::copy(&right.key, &foreign.key).unwrap();
        fs::copy(&right.ca, &foreign.ca).unwrap();
        wait_until_async("the member to follow", async || {
            value(cluster.engine(2), "key").as_deref() == Some("y")
        })
        .await;
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}
