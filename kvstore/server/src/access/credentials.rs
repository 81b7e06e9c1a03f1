//! What a client proves its identity with.

use std::sync::Arc;

use http::{Extensions, HeaderMap};
use rustls::pki_types::CertificateDer;

use super::KeyFingerprint;
use crate::tls;

/// What a client proves its identity with: its certificate, and the token of the request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    /// The common name of the certificate, empty if it has none; `None` without a certificate.
    pub(crate) user: Option<Arc<str>>,
    /// The public key of the certificate.
    pub(crate) key: Option<KeyFingerprint>,
    pub(crate) token: Option<Arc<str>>,
}

impl Credentials {
    /// Returns the credentials that were stored with a request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    pub(crate) fn from_certificate(leaf: &CertificateDer<'_>) -> Self {
        Self {
            user: Some(tls::user(leaf).unwrap_or_default()),
            key: tls::key_fingerprint(leaf),
            token: None,
        }
    }

    /// Whether the certificate names a user. One without a name counts as no certificate where tokens are in
    /// use.
    pub(crate) fn has_name(&self) -> bool {
        self.user.as_deref().is_some_and(|user| !user.is_empty())
    }

    /// Adds what the headers of one request say: the token, under the names and in the order of etcd
    /// (`AuthInfoFromCtx`). A request that came through a gateway shows the gateway's certificate, which is
    /// ignored.
    pub(crate) fn add_headers(&mut self, headers: &HeaderMap) {
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        self.token = token.map(|token| {
            let token = String::from_utf8_lossy(token.as_bytes());
            token.strip_prefix("Bearer ").unwrap_or(&token).into()
        });
        if headers.contains_key("grpcgateway-accept") {
            self.user = None;
        }
    }
}
