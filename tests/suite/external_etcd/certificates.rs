//! Certificates for a real etcd.

use std::fs;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Writes a CA, and one certificate for the members and their clients. Returns the paths of CA, certificate and key.
pub(crate) fn write_certificates(folder: &Path) -> [String; 3] {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "CA of etcd");
    let (ca, key) = (
        CertifiedIssuer::self_signed(
            ca,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    let certificate = CertificateParams::new([1, 2, 3].map(|node| format!("172.30.1.{node}")))
        .unwrap()
        .signed_by(&key, &ca)
        .unwrap();
    [
        ("ca", ca.pem()),
        ("certificate", certificate.pem()),
        ("key", key.serialize_pem()),
    ]
    .map(|(name, pem)| {
        fs::write(folder.join(name), pem).unwrap();
        folder.join(name).to_str().unwrap().to_owned()
    })
}
