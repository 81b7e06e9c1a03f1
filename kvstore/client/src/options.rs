//! Options of a client, checked when it is created.

use std::path::PathBuf;
use std::time::Duration;

use tonic::transport::Uri;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// URLs of the store's members: `http://` or `https://`, with host and port. The client uses one at a
    /// time.
    pub endpoints: Vec<String>,
    /// Required for `https://` endpoints, and refused for `http://` ones.
    pub tls: Option<TlsFiles>,
    /// Timeout of a request, including connecting.
    pub request_timeout: Duration,
}

/// PEM files, read again for each new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// CA certificates for the server's certificate. No others are trusted.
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
    mut all: impl ExactSizeIterator<Item = &'a String>,
    has_files: bool,
) -> Result<(), OptionsError> {
    if all.len() == 0 {
        return Err(OptionsError::NoEndpoint);
    }
    all.try_for_each(|endpoint| check_endpoint(endpoint, has_files))
}

fn check_endpoint(endpoint: &str, has_files: bool) -> Result<(), OptionsError> {
    let invalid = || OptionsError::InvalidEndpoint {
        endpoint: endpoint.to_owned(),
    };
    let uri: Uri = endpoint.parse().map_err(|_| invalid())?;
    uri.host()
        .filter(|host| !host.is_empty())
        .ok_or_else(invalid)?;
    let endpoint = endpoint.to_owned();
    // The library also compares these prefixes, and treats everything else as a host without a scheme.
    match (
        endpoint.starts_with("https://"),
        endpoint.starts_with("http://"),
        has_files,
    ) {
        (true, _, true) | (_, true, false) => Ok(()),
        (true, _, false) => Err(OptionsError::TlsWithoutFiles { endpoint }),
        (_, true, true) => Err(OptionsError::FilesWithoutTls { endpoint }),
        (false, false, _) => Err(OptionsError::InvalidEndpoint { endpoint }),
    }
}
