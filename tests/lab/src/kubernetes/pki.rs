//! The certificates of a Kubernetes cluster, and the kubeconfig of its administrator.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use serde_json::json;

use super::write;
use crate::DeploymentError;

/// DNS names of the API server for pods.
const API_SERVER_NAMES: [&str; 3] = ["kubernetes", "kubernetes.default", "kubernetes.default.svc"];

/// A folder with PEM files.
///
/// The administrator is the only client: the control plane and the kubelets use its certificate, too.
#[derive(Debug)]
pub(super) struct Pki {
    folder: PathBuf,
    pub(super) ca: String,
    certificate: String,
    key: String,
}

impl Pki {
    /// Creates all certificates. The API server has these addresses.
    pub(super) fn create(folder: &Path, api_server: &[IpAddr]) -> Result<Self, DeploymentError> {
        let mut ca = params("landbridge-lab", Vec::new())?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(
            ca,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?;

        let names = API_SERVER_NAMES.map(str::to_owned).into_iter();
        let names = names
            .chain(api_server.iter().map(IpAddr::to_string))
            .collect();
        let mut server = params("kube-apiserver", names)?;
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let server_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;

        let mut admin = params("admin", Vec::new())?;
        admin
            .distinguished_name
            .push(DnType::OrganizationName, "system:masters");
        admin.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let admin_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;

        let service_accounts = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pki = Self {
            folder: folder.to_owned(),
            ca: ca.pem(),
            certificate: admin.signed_by(&admin_key, &ca)?.pem(),
            key: admin_key.serialize_pem(),
        };
        let files = [
            ("ca.crt", &pki.ca),
            ("apiserver.crt", &server.signed_by(&server_key, &ca)?.pem()),
            ("apiserver.key", &server_key.serialize_pem()),
            ("admin.crt", &pki.certificate),
            ("admin.key", &pki.key),
            ("service-accounts.pub", &service_accounts.public_key_pem()),
            ("service-accounts.key", &service_accounts.serialize_pem()),
        ];
        for (name, content) in files {
            write(&pki.file(name), content)?;
        }
        Ok(pki)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// A kubeconfig for the API server at `url`. It needs no other file.
    pub(super) fn kubeconfig(&self, cluster: &str, url: &str) -> String {
        let encoded = |pem: &str| BASE64_STANDARD.encode(pem);
        // Unique, because users merge kubeconfigs.
        let user = format!("admin@{cluster}");
        // JSON is YAML.
        json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{
                "name": cluster,
                "cluster": { "server": url, "certificate-authority-data": encoded(&self.ca) },
            }],
            "users": [{
                "name": user,
                "user": {
                    "client-certificate-data": encoded(&self.certificate),
                    "client-key-data": encoded(&self.key),
                },
            }],
            "contexts": [{ "name": cluster, "context": { "cluster": cluster, "user": user } }],
            "current-context": cluster,
        })
        .to_string()
    }
}

fn params(name: &str, alternative_names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(alternative_names)?;
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}
