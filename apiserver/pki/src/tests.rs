//! Checks certificates of the CA with another library, as servers and clients do.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{CertificateParams, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::FromDer;

use super::*;

const DAY: Duration = Duration::from_hours(24);

fn cluster(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_790_000_000)
}

fn open(dir: &Path) -> Pki {
    Pki::open(dir, &cluster("paris"), now()).unwrap()
}

fn ders(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .unwrap()
}

fn roots(ca: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for ca in ders(ca) {
        roots.add(ca).unwrap();
    }
    Arc::new(roots)
}

fn unix(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap())
}

/// Whether a store with the CA `ca` accepts a client certificate.
fn is_accepted(certificate: &str, ca: &str, time: SystemTime) -> bool {
    let provider = Arc::new(landbridge_tls::provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots(ca), provider)
        .build()
        .unwrap();
    verifier
        .verify_client_cert(&ders(certificate)[0], &[], unix(time))
        .is_ok()
}

/// Whether a client with the CA `ca` trusts the certificate of a store.
fn is_trusted(certificate: &str, ca: &str, host: &str, time: SystemTime) -> bool {
    use rustls::client::danger::ServerCertVerifier;
    let provider = Arc::new(landbridge_tls::provider());
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots(ca), provider)
        .build()
        .unwrap();
    let host = ServerName::try_from(host.to_owned()).unwrap();
    verifier
        .verify_server_cert(&ders(certificate)[0], &[], &host, &[], unix(time))
        .is_ok()
}

#[test]
fn a_ca_is_created_once_and_its_files_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("pki");
    let first = open(&dir).ca().fingerprint();
    assert_eq!(first, open(&dir).ca().fingerprint());
    let files = open(&dir).server(&[], now()).unwrap();
    assert_eq!(files.ca, dir.join("ca.crt"));
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    for entry in std::fs::read_dir(&dir).unwrap() {
        let entry = entry.unwrap();
        assert_eq!(
            entry.metadata().unwrap().permissions().mode() & 0o777,
            0o600,
            "{entry:?}"
        );
    }
}

#[test]
fn concurrent_processes_create_one_ca() {
    let dir = tempfile::tempdir().unwrap();
    let open_all = |_| {
        let dir = dir.path().to_owned();
        std::thread::spawn(move || {
            let pki = open(&dir);
            let files = pki.server(&["192.0.2.1".to_owned()], now()).unwrap();
            let certificate =
                Certificate::from_pem(&read_text(&files.certificate).unwrap()).unwrap();
            let key = KeyPair::from_pem(&read_text(&files.key).unwrap()).unwrap();
            assert!(certificate.has_key(&key));
            pki.ca().fingerprint()
        })
    };
    let threads: Vec<_> = (0..8).map(open_all).collect();
    let fingerprints: std::collections::BTreeSet<_> = threads
        .into_iter()
        .map(|thread| thread.join().unwrap())
        .collect();
    assert_eq!(fingerprints.len(), 1);
}

#[test]
fn a_renamed_cluster_keeps_its_ca_and_gets_certificates_for_the_new_name() {
    let dir = tempfile::tempdir().unwrap();
    let common_names = |pki: &Pki| {
        let files = [
            pki.admin(now()),
            pki.server(&[], now()),
            pki.replica(&[], now()),
        ];
        files.map(|files| {
            let pem = std::fs::read_to_string(files.unwrap().certificate).unwrap();
            let certificate = Certificate::from_pem(&pem).unwrap();
            certificate.common_name().unwrap().to_owned()
        })
    };

    let paris = open(dir.path());
    assert_eq!(
        common_names(&paris),
        ["admin-paris", "server-paris", "replica-paris"]
    );

    let rome = Pki::open(dir.path(), &cluster("rome"), now()).unwrap();
    rome.check_owner(&[cluster("paris")]).unwrap();
    assert_eq!(rome.trusted_cas(), paris.trusted_cas());
    assert_eq!(
        common_names(&rome),
        ["admin-rome", "server-rome", "replica-rome"]
    );
}

#[test]
fn files_that_do_not_match_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path());
    assert!(matches!(
        Pki::open(dir.path(), &cluster("lyon"), now())
            .unwrap()
            .check_owner(&[cluster("nice")]),
        Err(PkiError::OtherCluster { .. })
    ));
    assert!(matches!(
        Pki::open(dir.path(), &cluster("paris"), now() + DAY * 3700),
        Err(PkiError::InvalidCa { .. })
    ));

    write_private(
        &dir.path().join("ca.key"),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem()
            .as_bytes(),
    )
    .unwrap();
    assert!(matches!(
        Pki::open(dir.path(), &cluster("paris"), now()),
        Err(PkiError::Mismatch { .. })
    ));
    write_private(&dir.path().join("ca.key"), b"no key").unwrap();
    assert!(matches!(
        Pki::open(dir.path(), &cluster("paris"), now()),
        Err(PkiError::InvalidKey { .. })
    ));
    assert!(matches!(
        Pki::load(&dir.path().join("nowhere"), &cluster("paris"), now()),
        Err(PkiError::File(_))
    ));
}

#[test]
fn the_server_certificate_is_valid_for_each_name_of_the_store_only() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    let files = pki
        .server(
            &[
                "192.0.2.1".to_owned(),
                "0.0.0.0".to_owned(),
                "mesh.example".to_owned(),
            ],
            now(),
        )
        .unwrap();
    let certificate = read_text(&files.certificate).unwrap();
    for host in [
        "192.0.2.1",
        "mesh.example",
        "localhost",
        "127.0.0.1",
        "::1",
        "paris.mesh.cilium.io",
    ] {
        assert!(
            is_trusted(&certificate, pki.ca().pem(), host, now()),
            "{host}"
        );
    }
    for host in ["192.0.2.2", "0.0.0.0", "example.com"] {
        assert!(
            !is_trusted(&certificate, pki.ca().pem(), host, now()),
            "{host}"
        );
    }
    assert!(
        !is_accepted(&certificate, pki.ca().pem(), now()),
        "a server certificate is not a client certificate"
    );
    assert!(!is_trusted(
        &certificate,
        pki.ca().pem(),
        "localhost",
        now() + DAY * 366
    ));
}

#[test]
fn certificates_are_renewed_in_time_with_the_same_key() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    let files = pki.admin(now()).unwrap();
    let (key, first) = (
        read_text(&files.key).unwrap(),
        read_text(&files.certificate).unwrap(),
    );
    pki.admin(now() + DAY * 240).unwrap();
    assert_eq!(read_text(&files.certificate).unwrap(), first);
    pki.admin(now() + DAY * 245).unwrap();
    let second = read_text(&files.certificate).unwrap();
    assert_ne!(second, first);
    assert_eq!(read_text(&files.key).unwrap(), key);
    assert!(is_accepted(&second, pki.ca().pem(), now() + DAY * 500));

    let files = pki.server(&["192.0.2.1".to_owned()], now()).unwrap();
    let first = read_text(&files.certificate).unwrap();
    pki.server(&["192.0.2.1".to_owned()], now()).unwrap();
    assert_eq!(
        read_text(&files.certificate).unwrap(),
        first,
        "the hosts are the same"
    );
    pki.server(&["192.0.2.2".to_owned()], now()).unwrap();
    assert_ne!(
        read_text(&files.certificate).unwrap(),
        first,
        "a new host needs a new certificate"
    );
}

#[test]
fn only_the_clusters_own_store_accepts_its_users() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (pki, other) = (open(dir.path()), open(other.path()));
    let user = User::parse(&cluster("paris"), "agent-n1").unwrap();
    let issued = pki.issue_client(&user, now()).unwrap();
    assert!(is_accepted(&issued.certificate, pki.ca().pem(), now()));
    assert!(
        !is_accepted(&issued.certificate, other.ca().pem(), now()),
        "this CA has the same name, but another key"
    );
    let certificate = Certificate::from_pem(&issued.certificate).unwrap();
    assert_eq!(certificate.common_name(), Some("agent-n1"));
    assert!(certificate.has_key(&KeyPair::from_pem(&issued.key).unwrap()));
    assert!(!format!("{pki:?} {issued:?}").contains("PRIVATE KEY"));

    let out = tempfile::tempdir().unwrap();
    issued.write_to(out.path()).unwrap();
    assert_eq!(
        out.path()
            .join("client.key")
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
}

#[test]
fn the_certificate_of_an_agent_is_for_hubble_relay_but_not_for_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    let certificate = |user: &str| {
        let user = User::parse(&cluster("paris"), user).unwrap();
        pki.issue_client(&user, now()).unwrap().certificate
    };
    let agent = certificate("agent-n1.example");
    let names =
        ["n1-example", "hubble-peer"].map(|name| format!("{name}.paris.hubble-grpc.cilium.io"));
    for name in &names {
        assert!(is_trusted(&agent, pki.ca().pem(), name, now()), "{name}");
        assert!(!is_trusted(
            &certificate("hubble-paris"),
            pki.ca().pem(),
            name,
            now()
        ));
    }
    for name in [
        "n2.paris.hubble-grpc.cilium.io",
        "paris.mesh.cilium.io",
        "localhost",
    ] {
        assert!(!is_trusted(&agent, pki.ca().pem(), name, now()), "{name}");
    }
    assert!(is_accepted(
        &certificate("hubble-paris"),
        pki.ca().pem(),
        now()
    ));
}

#[test]
fn the_ca_chooses_the_subject_whatever_a_peer_requests() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_ED25519,
    ] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut params = CertificateParams::new(["admin-paris".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "admin-paris");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        let request = params.serialize_request(&key).unwrap().pem().unwrap();

        let signed = pki.sign_request(&cluster("lyon"), &request, now()).unwrap();
        let certificate = Certificate::from_pem(&signed).unwrap();
        assert_eq!(
            certificate.check_client("remote-lyon", &pki.ca(), now()),
            Ok(())
        );
        assert!(certificate.has_key(&key));
        assert!(is_accepted(&signed, pki.ca().pem(), now() + DAY * 89));
        assert!(!is_accepted(&signed, pki.ca().pem(), now() + DAY * 91));
        assert!(!is_trusted(&signed, pki.ca().pem(), "admin-paris", now()));
        let der = ders(&signed);
        let parsed = x509_parser::certificate::X509Certificate::from_der(&der[0])
            .unwrap()
            .1;
        assert!(!parsed.is_ca());
        assert!(parsed.subject_alternative_name().unwrap().is_none());
        assert_eq!(parsed.subject().iter().count(), 1);
    }
}

#[test]
fn invalid_requests_are_not_signed() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    let sign = |request: &str| pki.sign_request(&cluster("lyon"), request, now());
    let created = KeyRequest::new().unwrap();
    assert!(sign(&created.request).is_ok());
    assert!(!format!("{created:?}").contains("PRIVATE KEY"));

    for text in [
        "",
        "hello",
        created.key.as_str(),
        pki.ca().pem(),
        &format!("{0}{0}", created.request),
    ] {
        assert!(matches!(sign(text), Err(RequestError::Malformed)), "{text}");
    }
    // The last bytes are in the signature.
    let mut der =
        rustls::pki_types::CertificateSigningRequestDer::from_pem_slice(created.request.as_bytes())
            .unwrap()
            .to_vec();
    let last = der.len() - 1;
    der[last] ^= 1;
    let forged = pem_of("CERTIFICATE REQUEST", &der);
    assert!(matches!(sign(&forged), Err(RequestError::Signature)));
    assert!(matches!(
        sign(RSA_REQUEST),
        Err(RequestError::KeyType | RequestError::Malformed)
    ));
}

#[test]
fn the_checks_of_a_certificate_return_the_reason() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (pki, other) = (open(dir.path()), open(other.path()));
    let created = KeyRequest::new().unwrap();
    let signed = pki
        .sign_request(&cluster("lyon"), &created.request, now())
        .unwrap();
    let certificate = Certificate::from_pem(&signed).unwrap();
    let check =
        |user, ca: &Certificate, time| certificate.check_client(user, ca, time).unwrap_err();
    assert!(matches!(
        check("remote-nice", &pki.ca(), now()),
        CertificateError::OtherUser { .. }
    ));
    assert!(matches!(
        check("remote-lyon", &other.ca(), now()),
        CertificateError::OtherCa { .. }
    ));
    assert!(matches!(
        check("remote-lyon", &pki.ca(), now() + DAY * 91),
        CertificateError::Expired { .. }
    ));
    assert!(matches!(
        check("remote-lyon", &pki.ca(), now() - DAY),
        CertificateError::NotYetValid { .. }
    ));
    assert!(matches!(
        certificate.check_ca(now()),
        Err(CertificateError::NotACa)
    ));

    let server = read_text(&pki.server(&[], now()).unwrap().certificate).unwrap();
    let server = Certificate::from_pem(&server).unwrap();
    assert!(matches!(
        server.check_client("server-paris", &pki.ca(), now()),
        Err(CertificateError::NotAClient)
    ));
    assert!(matches!(
        Certificate::from_pem(&format!("{signed}{signed}")),
        Err(CertificateError::Malformed)
    ));
    assert_eq!(pki.ca().fingerprint().len(), 64);
}

#[test]
fn the_validity_can_be_limited() {
    let dir = tempfile::tempdir().unwrap();
    let max = Duration::from_mins(10);
    let pki = open(dir.path()).limit_validity(Some(max));
    let signed = pki
        .sign_request(&cluster("lyon"), &KeyRequest::new().unwrap().request, now())
        .unwrap();
    let server = read_text(&pki.server(&[], now()).unwrap().certificate).unwrap();
    for certificate in [signed, server].map(|text| Certificate::from_pem(&text).unwrap()) {
        assert!(!certificate.is_due_for_renewal(now() + max / 2));
        assert!(certificate.is_due_for_renewal(now() + max * 2 / 3));
        assert!(
            certificate
                .check_signed_by(&pki.ca(), now() + max * 2)
                .is_err()
        );
    }
}

#[test]
fn clients_and_servers_trust_each_other_while_the_ca_is_replaced() {
    let (dir, replica) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let pki = open(dir.path());
    let copy = |from: &Path, to: &Path| AuthorityFiles::read(from).unwrap().write(to).unwrap();
    copy(dir.path(), replica.path());
    let other = open(replica.path());
    let user = User::parse(&cluster("paris"), "agent-n1").unwrap();
    let mut clients = vec![pki.issue_client(&user, now()).unwrap()];
    let former = pki.ca();
    let sealed = pki.seal("lyon", b"secret").unwrap();

    let steps: [fn(&Pki) -> AuthorityFiles; 3] = [
        |pki| pki.start_replacement(now()).unwrap(),
        Pki::switch_servers,
        Pki::complete_replacement,
    ];
    for (step, files) in steps.into_iter().enumerate() {
        // Replicas follow one after the other.
        let next = files(&pki);
        assert!(
            next.succeeds(&pki.files()) && !pki.files().succeeds(&next) && !next.succeeds(&next)
        );
        let record = pki
            .seal_with_ca_in_use("ca", &serde_json::to_vec(&next).unwrap())
            .unwrap();
        for replica in [&pki, &other] {
            let received = replica.open_sealed("ca", record.as_bytes()).unwrap();
            assert!(
                replica
                    .adopt(serde_json::from_slice(&received).unwrap(), now())
                    .unwrap()
            );
            assert!(!replica.adopt(next.clone(), now()).unwrap());
            for pki in [&pki, &other] {
                let server = read_text(&pki.server(&[], now()).unwrap().certificate).unwrap();
                for client in &clients {
                    assert!(
                        is_trusted(&server, &client.ca, "localhost", now()),
                        "step {step}"
                    );
                    assert!(
                        is_accepted(&client.certificate, &pki.trusted_cas(), now()),
                        "step {step}"
                    );
                }
            }
        }
        // All clients use the new CA before the servers do.
        clients.push(pki.issue_client(&user, now()).unwrap());
        if step == 0 {
            assert_eq!(
                pki.open_sealed("lyon", sealed.as_bytes()).unwrap(),
                b"secret"
            );
            clients.remove(0);
        }
    }
    assert!(!pki.is_being_replaced() && pki.ca() != former);
    assert_eq!(pki.trusted_cas(), pki.ca().pem());
    assert!(!is_accepted(
        &pki.sign_request(&cluster("lyon"), &KeyRequest::new().unwrap().request, now())
            .unwrap(),
        former.pem(),
        now()
    ));
    assert!(pki.open_sealed("lyon", sealed.as_bytes()).is_err());
}

#[test]
fn an_interrupted_step_leaves_a_valid_ca() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open(dir.path());
    let steps: [fn(&Pki) -> AuthorityFiles; 3] = [
        |pki| pki.start_replacement(now()).unwrap(),
        Pki::switch_servers,
        Pki::complete_replacement,
    ];
    for files in steps {
        let (before, after) = (pki.files(), files(&pki));
        let keys = format!("{}{}", after.keys, before.keys);
        for certificates in [&before.certificates, &after.certificates] {
            std::fs::write(dir.path().join("ca.key"), &keys).unwrap();
            std::fs::write(dir.path().join("ca.crt"), certificates).unwrap();
            let interrupted = open(dir.path());
            assert_eq!(interrupted.trusted_cas(), *certificates);
            assert!(interrupted.adopt(after.clone(), now()).is_ok());
        }
        pki.adopt(after, now()).unwrap();
    }
}

#[test]
fn a_lost_ca_is_not_replaced_if_it_has_signed_certificates() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).server(&[], now()).unwrap();
    let key = read_text(&dir.path().join("ca.key")).unwrap();
    std::fs::remove_file(dir.path().join("ca.crt")).unwrap();
    let error = Pki::open(dir.path(), &cluster("paris"), now()).unwrap_err();
    assert!(matches!(error, PkiError::Lost { .. }), "{error}");
    assert_eq!(read_text(&dir.path().join("ca.key")).unwrap(), key);
}

fn pem_of(label: &str, der: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for chunk in der.chunks(3) {
        let bits = (0..3).fold(0u32, |bits, index| {
            bits << 8 | u32::from(*chunk.get(index).unwrap_or(&0))
        });
        for index in 0..4 {
            let symbol = ALPHABET[(bits >> (18 - 6 * index) & 63) as usize];
            text.push(if index <= chunk.len() {
                char::from(symbol)
            } else {
                '='
            });
        }
    }
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// With an RSA key, created with `openssl req -new -newkey rsa:2048 -nodes -keyout /dev/null -subj /CN=x`.
const RSA_REQUEST: &str = "\
-----BEGIN CERTIFICATE REQUEST-----\n\
MIICUTCCATkCAQAwDDEKMAgGA1UEAwwBeDCCASIwDQYJKoZIhvcNAQEBBQADggEP\n\
ADCCAQoCggEBALyLQnSF9GMDrYgeo4TNiblopQqGsR6EmjWd0TShu1pHp0G+Dg3C\n\
gBR6cTMlQyVVAdzffIr+/OpgAFT7++ERRYkAuz9iMac0P6aCbAIVVPrv5gS+DC9u\n\
ffOZ3NB4popKGBXZXpPJyrfVsVV6WV7gB4TqYAK+HnV/tNSVk1VlEQrsuoYzkWmn\n\
afe/T+8m1KBrF0z9pm5pERBHPrKpt/KBR0XZFvIUwqjx6/dRYdAK/KaqWWnrLdHp\n\
IIQEoSezDLy4Hnq8nvtnB48F6YSeNZlxx+iF6jVMIFBuKK282h8VEcY/XgITZuB6\n\
COGjJAV7mar2llY9zz25dfJrof5LZ/xUyPECAwEAAaAAMA0GCSqGSIb3DQEBCwUA\n\
A4IBAQAt60or4nKrV9Pblp1mGu3051qwjYbfA7Gfbr0/7czJx2j0DHDXTiH2SQhf\n\
/WhZrAoRlzHYuYUxBrlmJZ7DcCYgZE1eZ8RC5f5Rw+k9E91JYSgTRrZYg72+9z1u\n\
5np14eIJJaXrp7Y3Oi1wqwiXAoCVGsYXUFw4jBvIrWGje76L7VLs9qWGsnd3a5zE\n\
8ZCIeorIsMISY70iNMmlm9M3eL8xZa8ElikNU+ThjXQMgIbj0qTaKlqATo5x8u/J\n\
H9YCNy9mSoqwmewqQ9HKoo3qJwHJMlj8NlxG0uFRLiooNCqUvPWBvy0pK30a8+rk\n\
43MZMTBjj+LqRiXkb87uOT9gk21i\n\
-----END CERTIFICATE REQUEST-----";
