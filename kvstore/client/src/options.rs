//! Options of a client, checked when it is created.

use std::path::PathBuf;
use std::time::Duration;

use tonic::transport::Uri;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// URLs of the store's members: `http://` or `https://`, with host and port. The client uses one at a
    /// time.
    pub endpoints: Vec<String>,
    /// The TLS files, which `https://` endpoints require and `http://` endpoints do not allow.
    pub tls: Option<TlsFiles>,
    /// Timeout of a request, including connecting.
    pub request_timeout: Duration,
}

/// The client's TLS certificates and key, as PEM files that are read again for each new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates that verify the server certificate. No other CA is trusted.
    pub ca: PathBuf,
    /// Client certificate with its chain.
    pub certificate: PathBuf,
    /// Private key of the client certificate.
    pub key: PathBuf,
    /// Name in the server's certificate. By default, it is the host of the endpoint.
    pub server_name: Option<String>,
}

/// Why a client cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error("no store endpoint is set: add one as https://<host>:<port>")]
    NoEndpoint,
    #[error("endpoint {endpoint:?} is not a URL: write it as https://<host>:<port>")]
    InvalidEndpoint { endpoint: String },
    #[error("endpoint {endpoint} needs TLS: set the CA, certificate and key files")]
    TlsWithoutFiles { endpoint: String },
    #[error("endpoint {endpoint} does not use TLS, but TLS files are set: write it as https://")]
    FilesWithoutTls { endpoint: String },
    #[error("the request timeout is 0: set it to a few seconds")]
    ZeroTimeout,
}

impl ClientOptions {
    pub(crate) fn check(&self) -> Result<(), OptionsError> {
        if self.request_timeout.is_zero() {
            return Err(OptionsError::ZeroTimeout);
        }
        check_endpoints(self.endpoints.iter(), self.tls.is_some())
    }
}

pub(crate) fn check_endpoints<'a>(
    mut endpoints: impl ExactSizeIterator<Item = &'a String>,
    has_tls_files: bool,
) -> Result<(), OptionsError> {
    if endpoints.len() == 0 {
        return Err(OptionsError::NoEndpoint);
    }
    endpoints.try_for_each(|endpoint| check_endpoint(endpoint, has_tls_files))
}

fn check_endpoint(endpoint: &str, has_tls_files: bool) -> Result<(), OptionsError> {
    let invalid = || OptionsError::InvalidEndpoint {
        endpoint: endpoint.to_owned(),
    };
    let uri: Uri = endpoint.parse().map_err(|_| invalid())?;
    uri.host()
        .filter(|host| !host.is_empty())
        .ok_or_else(invalid)?;

    let endpoint = endpoint.to_owned();
    // Require exactly `http://` or `https://`, because `etcd_client` treats an endpoint with any
    // other prefix as a host name without a scheme.
    let uses_tls = endpoint.starts_with("https://");
    if !uses_tls && !endpoint.starts_with("http://") {
        return Err(OptionsError::InvalidEndpoint { endpoint });
    }
    if uses_tls && !has_tls_files {
        return Err(OptionsError::TlsWithoutFiles { endpoint });
    }
    if !uses_tls && has_tls_files {
        return Err(OptionsError::FilesWithoutTls { endpoint });
    }
    Ok(())
}
