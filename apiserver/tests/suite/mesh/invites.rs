//! Invites: an administrator connects a cluster to that of another administrator.
//!
//! The calls take the way of `clusterctl join`: through the apiserver of the invited cluster, lyon, to paris.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use landbridge_api::admin::{
    AddPeerRequest, ConfirmPeerRequest, DescribeClusterRequest, RemovePeerRequest,
    RequestCertificateRequest, SignCertificateRequest,
};
use landbridge_api::invites::invites_client::InvitesClient;
use landbridge_api::invites::join_client::JoinClient;
use landbridge_api::invites::{CreateRequest, ListRequest, RevokeRequest};
use landbridge_lab::wait_until_async;
use landbridge_pki::KeyRequest;
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::cluster::Cluster;

const PREFIX: &str = "landbridge-invite-";

async fn invites(cluster: &Cluster) -> InvitesClient<Channel> {
    InvitesClient::connect(format!(
        "unix:{}",
        cluster.args.admin.admin_socket.display()
    ))
    .await
    .unwrap()
}

/// Returns a token of paris and its ID.
async fn invite(paris: &Cluster, for_cluster: &str, valid_seconds: u32) -> (String, String) {
    let request = CreateRequest {
        for_cluster: for_cluster.to_owned(),
        valid_seconds,
        node_cidrs: Vec::new(),
    };
    let created = invites(paris)
        .await
        .create(request)
        .await
        .unwrap()
        .into_inner();
    (created.token, created.invite.unwrap().id)
}

/// An administrator with a token.
struct Guest {
    join: JoinClient<Channel>,
    token: String,
    name: &'static str,
}

impl Guest {
    async fn new(through: &Cluster, token: &str, name: &'static str) -> Self {
        let socket = format!("unix:{}", through.args.admin.admin_socket.display());
        Self {
            join: JoinClient::connect(socket).await.unwrap(),
            token: token.to_owned(),
            name,
        }
    }

    fn with<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("landbridge-invite", self.token.parse().unwrap());
        request
            .metadata_mut()
            .insert("landbridge-cluster", self.name.parse().unwrap());
        request
    }

    /// Returns how paris refuses the guest.
    async fn refusal(&self) -> Status {
        self.join
            .clone()
            .describe(self.with(DescribeClusterRequest {}))
            .await
            .unwrap_err()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invited_cluster_connects_once() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    // Another one, so that the port stays open.
    let (other, _) = invite(&paris, "rome", 0).await;
    let (token, _) = invite(&paris, "", 0).await;
    let mut guest = Guest::new(&lyon, &token, "lyon").await;

    let request = guest.with(DescribeClusterRequest {});
    let described = guest.join.describe(request).await.unwrap().into_inner();
    assert_eq!(
        (described.name.as_str(), described.peers.len()),
        ("paris", 0)
    );
    let request = RequestCertificateRequest {
        peer: "paris".to_owned(),
    };
    let certificate_request = lyon
        .admin
        .request_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate_request;
    // Whatever the guest claims, the certificate is for its own name.
    let request = guest.with(SignCertificateRequest {
        is_lasting: false,
        peer: "rome".to_owned(),
        certificate_request,
    });
    let for_lyon = guest
        .join
        .sign_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate;
    let request = guest.with(RequestCertificateRequest {
        peer: "lyon".to_owned(),
    });
    let certificate_request = guest
        .join
        .request_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate_request;
    let request = SignCertificateRequest {
        is_lasting: false,
        peer: "paris".to_owned(),
        certificate_request,
    };
    let for_paris = lyon
        .admin
        .sign_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate;

    let add = |peer, certificate| AddPeerRequest {
        peer: Some(peer),
        certificate,
        confirm_within_seconds: 60,

        ..AddPeerRequest::default()
    };
    lyon.admin.add_peer(add(described, for_lyon)).await.unwrap();
    let mut another = lyon.describe().await;
    another.name = "rome".to_owned();
    let request = guest.with(add(another, for_paris.clone()));
    let refused = guest.join.add_peer(request).await.unwrap_err();
    assert!(
        refused.message().contains("cannot connect \"rome\""),
        "{refused}"
    );
    let mut public = lyon.describe().await;
    public.node_cidrs.push("203.0.113.9/32".to_owned());
    let refused = guest
        .join
        .add_peer(guest.with(add(public, for_paris.clone())))
        .await
        .unwrap_err();
    assert!(refused.message().contains("--node-cidr"), "{refused}");
    let request = guest.with(add(lyon.describe().await, for_paris));
    guest.join.add_peer(request).await.unwrap();

    lyon.confirm("paris").await.unwrap();
    let request = guest.with(ConfirmPeerRequest {
        peer: "lyon".to_owned(),
        allow_flows: Some(true),
    });
    guest.join.confirm_peer(request).await.unwrap();
    lyon.wait_until_synced("paris").await;
    paris.wait_until_synced("lyon").await;
    let readers = paris.list("landbridge/config/readers/lyon").await;
    assert!(
        !String::from_utf8_lossy(&readers[0].1).contains("readsFlows"),
        "a guest does not grant itself flows"
    );

    // The token is used up, and the connection is safe from other tokens.
    let refused = guest.refusal().await;
    assert!(
        refused.code() == Code::PermissionDenied && refused.message().contains("it was used"),
        "{refused}"
    );
    let (token, _) = invite(&paris, "", 0).await;
    let refused = Guest::new(&lyon, &token, "lyon").await.refusal().await;
    assert!(
        refused.message().contains("is already connected to lyon"),
        "{refused}"
    );
    drop(other);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_cannot_take_the_name_of_a_cluster_that_is_being_connected() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    lyon.certificate_from(&mut paris).await;
    let (token, _) = invite(&paris, "", 0).await;
    let mut guest = Guest::new(&lyon, &token, "lyon").await;
    let request = guest.with(RequestCertificateRequest {
        peer: "lyon".to_owned(),
    });
    let refused = guest.join.request_certificate(request).await.unwrap_err();
    assert!(
        refused.message().contains("is already connected to lyon"),
        "{refused}"
    );
    let listed = invites(&paris)
        .await
        .list(ListRequest {})
        .await
        .unwrap()
        .into_inner()
        .invites;
    assert_eq!(
        listed[0].for_cluster, "",
        "another cluster can still use the invite"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invite_is_for_one_cluster_and_ends() {
    let (paris, lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    let (token, id) = invite(&paris, "rome", 0).await;
    let refused = Guest::new(&lyon, &token, "lyon").await.refusal().await;
    assert!(
        refused.message().contains("for cluster rome, not for lyon"),
        "{refused}"
    );

    // The first cluster that changes something is the only one from then on.
    let (free, _) = invite(&paris, "", 0).await;
    let mut first = Guest::new(&lyon, &free, "lyon").await;
    let request = first.with(RequestCertificateRequest {
        peer: "lyon".to_owned(),
    });
    first.join.request_certificate(request).await.unwrap();
    let refused = Guest::new(&lyon, &free, "rome").await.refusal().await;
    assert!(
        refused.message().contains("for cluster lyon, not for rome"),
        "{refused}"
    );

    // Another secret, and another server.
    let changed = |field: &str, value: &str| {
        let content = URL_SAFE_NO_PAD
            .decode(free.strip_prefix(PREFIX).unwrap())
            .unwrap();
        let mut content: Value = serde_json::from_slice(&content).unwrap();
        content[field] = value.into();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(content.to_string()))
    };
    let refused = Guest::new(&lyon, &changed("secret", "guessed"), "lyon")
        .await
        .refusal()
        .await;
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let ca = lyon
        .admin
        .clone()
        .describe_cluster(DescribeClusterRequest {})
        .await
        .unwrap()
        .into_inner();
    let refused = Guest::new(&lyon, &changed("ca", &ca.ca_certificate), "lyon")
        .await
        .refusal()
        .await;
    assert!(
        refused.message().contains("cluster paris does not respond"),
        "{refused}"
    );
    let refused = Guest::new(&lyon, "landbridge-invite-x", "lyon")
        .await
        .refusal()
        .await;
    assert!(
        refused.message().contains("this is not a valid invite"),
        "{refused}"
    );

    let (short, _) = invite(&paris, "", 1).await;
    let guest = Guest::new(&lyon, &short, "lyon").await;
    wait_until_async("the invite to expire", async || {
        let described = guest
            .join
            .clone()
            .describe(guest.with(DescribeClusterRequest {}))
            .await;
        described
            .is_err_and(|status| status.code() == Code::PermissionDenied)
            .then_some(())
    })
    .await;
    let mut paris_invites = invites(&paris).await;
    assert!(
        paris_invites
            .revoke(RevokeRequest { id })
            .await
            .unwrap()
            .into_inner()
            .revoked
    );
    let refused = Guest::new(&lyon, &token, "rome").await.refusal().await;
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let listed = paris_invites
        .list(ListRequest {})
        .await
        .unwrap()
        .into_inner()
        .invites;
    assert_eq!(
        listed
            .iter()
            .map(|invite| invite.for_cluster.as_str())
            .collect::<Vec<_>>(),
        ["lyon"]
    );
}

/// Each failed attempt leaves the record of a revoked key.
#[tokio::test(flavor = "multi_thread")]
async fn an_invite_allows_few_attempts() {
    let (paris, lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    let (token, _) = invite(&paris, "", 0).await;
    let mut guest = Guest::new(&lyon, &token, "lyon").await;
    for attempt in 0..=16 {
        let certificate_request = KeyRequest::new().unwrap().request;
        let request = guest.with(SignCertificateRequest {
            is_lasting: false,
            peer: "lyon".to_owned(),
            certificate_request,
        });
        let refusal = guest
            .join
            .sign_certificate(request)
            .await
            .err()
            .map(|status| status.code());
        assert_eq!(refusal, (attempt == 16).then_some(Code::ResourceExhausted));
        let request = guest.with(RemovePeerRequest {
            peer: "lyon".to_owned(),
        });
        guest.join.remove_peer(request).await.unwrap();
    }
    assert_eq!(paris.keys("landbridge/local/revoked-keys/").await.len(), 16);
}
