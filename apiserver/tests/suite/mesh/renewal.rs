//! Renewal of the certificates of connected clusters and of agents.

use std::fs;
use std::time::{Duration, SystemTime};

use landbridge_api::admin::{FinishCaReplacementRequest, StartCaReplacementRequest};
use landbridge_apiserver::peers::key_files::KeyFiles;
use landbridge_apiserver::store::revocation::revoke;
use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::{
    ClientKey, ClusterName, CredentialsReport, LandbridgeRecord, LocalPod, NamespacedName,
    NodeReport, ObjectName, StoreEndpoints, TrustBundle, WorkloadCertificates, WorkloadRequest,
    WorkloadRequests,
};
use landbridge_lab::wait_until_async;
use landbridge_pki::user::User;
use landbridge_pki::{Certificate, CertificateFiles, KeyRequest, Pki};

use super::cluster::{Cluster, connect};

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_for_a_peer_is_renewed_before_it_expires() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let [paris_name, lyon_name] = ["paris", "lyon"].map(|name| ClusterName::new(name).unwrap());

    // Lyon signed the certificate in use 80 days ago. It expires in 10 days.
    let keys = KeyFiles::open(paris.args.store.data_dir.join("peers")).unwrap();
    let now = SystemTime::now();
    let pki = Pki::load(&lyon.args.store.data_dir.join("pki"), &lyon_name, now).unwrap();
    let request = keys.renewal_request(&lyon_name).unwrap();
    let signed = now - Duration::from_hours(80 * 24);
    let old = pki.sign_request(&paris_name, &request, signed).unwrap();
    fs::write(keys.of(&lyon_name).certificate, &old).unwrap();

    let old = Certificate::from_pem(&old).unwrap();
    let renewed = wait_until_async("the certificate is renewed", async || {
        keys.certificate(&lyon_name)
            .filter(|current| current.expires() > old.expires())
    })
    .await;
    assert!(!renewed.is_due_for_renewal(now));
    renewed
        .check_client("remote-paris", &pki.ca(), now)
        .unwrap();

    // It is in use after a restart, and the records of the renewal are gone.
    paris.stop().await;
    paris.restart().await;
    paris.wait_until_synced("lyon").await;
    wait_until_async("request and answer are deleted", async || {
        let (requests, answers) = (
            paris.keys("landbridge/shared/certificate-requests/").await,
            lyon.keys("landbridge/shared/certificates/").await,
        );
        (requests.is_empty() && answers.is_empty()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_certificates_only_for_its_own_pods() {
    let paris = Cluster::start("paris", 1).await;
    let pod = |name, node| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}, spec: {{nodeName: {node}}}}}"
        )
    };
    fs::write(
        paris.manifest("pods.yaml"),
        [pod("here", "paris1"), pod("far", "paris2")].join("\n---\n"),
    )
    .unwrap();
    let agent = paris.store_as("agent-paris1");
    let identity = async |name: &str| {
        let key = format!("landbridge/local/pods/shop/{name}");
        let found = wait_until_async("the pod", async || agent.get(&key).await.ok()?).await;
        LocalPod::decode(&key, &found.value).unwrap().identity
    };
    let (here, far, request) = (
        identity("here").await,
        identity("far").await,
        KeyRequest::new().unwrap().request,
    );
    let [own, other] = ["paris1", "paris2"].map(|node| ObjectName::new(node).unwrap());
    let ask = async |identity, name| {
        let request = WorkloadRequest {
            pod: NamespacedName::new("shop", name).unwrap(),
            request: request.clone(),
        };
        let record = WorkloadRequests {
            requests: [(identity, request)].into(),
        }
        .encode();
        agent
            .put(
                &WorkloadRequests::key(&other).to_string(),
                record.clone(),
                None,
            )
            .await
            .unwrap_err();
        let revision = agent
            .put(&WorkloadRequests::key(&own).to_string(), record, None)
            .await
            .unwrap();
        wait_until_async("the answer", async || {
            let found = agent
                .get(&WorkloadCertificates::key(&own).to_string())
                .await
                .unwrap()?;
            let mut answer = WorkloadCertificates::decode("", &found.value).unwrap();
            answer
                .certificates
                .remove(&identity)
                .filter(|_| answer.revision == revision)
        })
        .await
    };
    assert_eq!(
        ask(far, "far").await.unwrap_err(),
        "the node has no such pod"
    );
    assert_eq!(
        ask(far, "here").await.unwrap_err(),
        "the pod has another identity"
    );
    let signed = Certificate::from_pem(&ask(here, "here").await.unwrap()).unwrap();
    let (key, now) = (TrustBundle::key().to_string(), SystemTime::now());
    let bundle = wait_until_async("the CA", async || agent.get(&key).await.unwrap()).await;
    let cas = TrustBundle::decode(&key, &bundle.value)
        .unwrap()
        .certificates;
    signed
        .check_signed_by(&Certificate::from_pem(&cas[0]).unwrap(), now)
        .unwrap();
    assert!(signed.answers(&request).unwrap());

    // Another replica has the same CA, and it is not that of the store.
    let pki = Pki::load(
        &paris.args.store.data_dir.join("pki"),
        &ClusterName::new("paris").unwrap(),
        now,
    )
    .unwrap();
    assert_eq!(pki.workload_cas(), cas);
    signed.check_signed_by(&pki.ca(), now).unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_gets_the_certificate_that_its_report_requests() {
    let mut paris = Cluster::start("paris", 1).await;
    let ca = Certificate::from_pem(&paris.describe().await.ca_certificate).unwrap();
    let agent = paris.store_as("agent-paris1");
    wait_until_async("the agent has access", async || {
        agent.get("cilium/.heartbeat").await.ok()
    })
    .await;
    let request = KeyRequest::new().unwrap().request;
    let report = NodeReport {
        credentials: CredentialsReport {
            certificate_request: request.clone(),
            ..CredentialsReport::default()
        },
        ..NodeReport::default()
    };
    agent
        .put("landbridge/health/paris1/report", report.encode(), None)
        .await
        .unwrap();

    let signed = wait_until_async("the certificate is signed", async || {
        agent
            .get("landbridge/health/paris1/certificate")
            .await
            .ok()?
    })
    .await;
    let signed = Certificate::from_pem(std::str::from_utf8(&signed.value).unwrap()).unwrap();
    signed
        .check_client("agent-paris1", &ca, SystemTime::now())
        .unwrap();
    assert!(signed.answers(&request).unwrap());

    // The request was for another key, as a thief would send it.
    let user = User::Agent(ObjectName::new("paris1").unwrap());
    revoke(
        &paris.store,
        &user,
        &ClientKey {
            fingerprint: [7; 32],
            ..signed.client_key()
        },
    )
    .await
    .unwrap();
    assert!(
        paris
            .keys("landbridge/local/")
            .await
            .contains(&signed.client_key().key(&ClientKey::revoked()))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_and_an_agent_follow_a_new_ca() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let former = paris.store_as("agent-paris1");
    wait_until_async("the agent has access", async || {
        former.get("cilium/.heartbeat").await.ok()
    })
    .await;

    let mut start = async || {
        let started = paris
            .admin
            .start_ca_replacement(StartCaReplacementRequest {})
            .await;
        started.unwrap().into_inner().ca_fingerprint
    };
    let ca_fingerprint = start().await;
    assert_eq!(start().await, ca_fingerprint, "the replacement goes on");
    let finish = FinishCaReplacementRequest {
        ca_fingerprint,
        force: false,
        dry_run: false,
    };
    let mut admin = paris.admin.clone();
    let mut finish = async || {
        admin
            .finish_ca_replacement(finish.clone())
            .await
            .unwrap()
            .into_inner()
            .waiting_for
    };
    assert_eq!(finish().await, ["the agent of node paris1", "cluster lyon"]);
    wait_until_async("lyon uses the new CA", async || {
        (finish().await == ["the agent of node paris1"]).then_some(())
    })
    .await;

    // The certificate is of the new CA.
    let agent = paris.store_as("agent-paris1");
    let published = agent
        .get(&StoreEndpoints::key().to_string())
        .await
        .unwrap()
        .unwrap();
    let cas = StoreEndpoints::decode(&published.key, &published.value)
        .unwrap()
        .ca_certificates;
    let ca = Certificate::from_pem(&cas[..cas.rfind("-----BEGIN").unwrap()]).unwrap();
    let report = NodeReport {
        credentials: CredentialsReport {
            used_ca: ca.serial_number(),
            ..CredentialsReport::default()
        },
        ..NodeReport::default()
    };
    agent
        .put("landbridge/health/paris1/report", report.encode(), None)
        .await
        .unwrap();
    wait_until_async("the replacement is complete", async || {
        finish().await.is_empty().then_some(())
    })
    .await;

    assert_eq!(lyon.status().await.peers[0].state, "synced");
    let paris_name = ClusterName::new("paris").unwrap();
    let keys = KeyFiles::open(lyon.args.store.data_dir.join("peers")).unwrap();
    wait_until_async("lyon trusts the new CA only", async || {
        (fs::read_to_string(keys.of(&paris_name).ca).unwrap() == ca.pem()).then_some(())
    })
    .await;
    let CertificateFiles {
        ca,
        certificate,
        key,
    } = keys.of(&paris_name);
    let tls = Some(TlsFiles {
        ca,
        certificate,
        key,
        server_name: None,
    });
    let (endpoints, request_timeout) = (paris.args.store.advertise.clone(), Duration::from_secs(5));
    let client = KvClient::new(ClientOptions {
        endpoints,
        tls,
        request_timeout,
    })
    .unwrap();
    client.get("cilium/.heartbeat").await.unwrap();
}
