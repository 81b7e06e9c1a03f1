//! Checks the DNS names in the TLS certificate with which the agent serves the Hubble API.

use landbridge_agent_mesh::NodeRef;
use landbridge_api::certificates::hubble_names;
use landbridge_kvstore_client::TlsFiles;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tracing::warn;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Logs a warning if the certificate lacks the DNS names that Hubble Relay expects, because it was
/// issued by an apiserver without Hubble support.
pub(super) fn warn_about_names(files: &TlsFiles, node: &NodeRef) {
    let names = hubble_names(node.node.as_str(), node.cluster.as_str());
    let Ok(certificate) = CertificateDer::from_pem_file(&files.certificate) else {
        return;
    };
    let Ok((_, certificate)) = X509Certificate::from_der(&certificate) else {
        return;
    };

    let alternative_names = certificate.subject_alternative_name().ok().flatten();
    let alternative_names =
        alternative_names.map_or_default(|names| &names.value.general_names[..]);
    if !names
        .iter()
        .all(|name| alternative_names.contains(&GeneralName::DNSName(name)))
    {
        warn!(
            certificate = %files.certificate.display(),
            "Hubble Relay cannot reach this node until its certificate is renewed; issue a new one with \
             `landbridge-apiserver certificate`"
        );
    }
}
