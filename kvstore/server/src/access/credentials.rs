//! The credentials with which a client proves its identity.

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
    /// The fingerprint of the certificate's public key.
    pub(crate) key: Option<KeyFingerprint>,
    pub(crate) token: Option<Arc<str>>,
}

impl Credentials {
    /// Returns the client's credentials from a request's extensions, or empty credentials if there
    /// are none.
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

    /// Whether the certificate names a user. When tokens are in use, a certificate without a common
    /// name is treated like no certificate.
    pub(crate) fn has_name(&self) -> bool {
        self.user.as_deref().is_some_and(|user| !user.is_empty())
    }

    /// Takes the auth token from a request's headers, using the same header names and precedence as
    /// etcd (`AuthInfoFromCtx`). If the request came through a gRPC gateway, the certificate's user
    /// is ignored, because the certificate belongs to the gateway.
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
