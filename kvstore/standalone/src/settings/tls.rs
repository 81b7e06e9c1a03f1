//! Builds the TLS settings for client and peer connections from the command-line flags.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use landbridge_kvstore_server::{
    AllowedNames, ClientCertificates, ListenUrl, PeerTls, ServerTls, TlsVersion, TlsVersions,
    parse_cipher_suites,
};

use super::{CertificateFiles, local_address, self_signed};
use crate::flags::Values;

/// Where distributions keep the system's CA certificates.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// The flags that restrict which clients may connect.
const CLIENT_VERIFICATION_FLAGS: [&str; 4] = [
    "client-cert-auth",
    "trusted-ca-file",
    "client-crl-file",
    "client-cert-allowed-hostname",
];

/// The flags that restrict which members may connect.
const PEER_VERIFICATION_FLAGS: [&str; 5] = [
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];

/// Returns the TLS settings of the client and metrics listeners, or `None` without a certificate.
pub(super) fn client_tls(
    values: &Values,
    urls: &[ListenUrl],
    metrics_urls: &[ListenUrl],
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<ServerTls>> {
    let configured_files = certificate_files(values, "cert-file", "key-file")?;
    let tls_url = urls.iter().chain(metrics_urls).find(|url| url.tls);
    if configured_files.is_none() && values.switch("auto-tls") && tls_url.is_some() {
        return self_signed_client_tls(values, urls, data_dir).map(Some);
    }

    let Some(files) = configured_files else {
        // Without a certificate, reject any URL or flag that needs TLS.
        if let Some(url) = urls.iter().find(|url| url.tls) {
            bail!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            );
        }
        if let Some(url) = tls_url {
            bail!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url {url}"
            );
        }
        ensure!(
            !values.switch("client-cert-auth"),
            "--client-cert-auth needs --cert-file and --key-file"
        );
        return Ok(None);
    };

    for url in urls.iter().filter(|url| !url.tls) {
        warnings.push(format!(
            "{url} does not use TLS: --cert-file and --key-file are ignored for it"
        ));
        if values.switch("client-cert-auth") {
            warnings.push(format!(
                "{url} does not use TLS: --client-cert-auth is ignored for it"
            ));
        }
    }

    let clients = client_verification(values)?;
    server(values, files, clients).map(Some)
}

/// Returns the TLS settings for `--auto-tls`, which serves clients with a self-signed certificate.
fn self_signed_client_tls(
    values: &Values,
    urls: &[ListenUrl],
    data_dir: &Path,
) -> Result<ServerTls> {
    // With a self-signed certificate, etcd ignores the client verification flags and accepts every
    // client. Refuse those flags instead of silently dropping a safeguard.
    if let Some(flag) = first_set_flag(values, &CLIENT_VERIFICATION_FLAGS) {
        bail!("--{flag} cannot be used with --auto-tls: set --cert-file and --key-file");
    }

    let years = values.number("self-signed-cert-validity");
    let files =
        self_signed::pair(&data_dir.join("fixtures/client"), urls, years).context("--auto-tls")?;
    server(values, files, ClientCertificates::NotRequested)
}

/// Returns the certificate requirements for clients.
fn client_verification(values: &Values) -> Result<ClientCertificates> {
    let names_user = values.switch("client-cert-auth");
    let clients = match values.some("trusted-ca-file") {
        // As in etcd, a CA makes client certificates mandatory.
        Some(ca) => ClientCertificates::Required {
            ca: ca.into(),
            revocation_list: values.some("client-crl-file").map(PathBuf::from),
            names_user,
            allowed: allowed(Vec::new(), texts(values, "client-cert-allowed-hostname"))?,
            must_match_address: false,
        },
        None if names_user => {
            bail!(
                "--client-cert-auth needs --trusted-ca-file: set the CA of the client certificates"
            )
        }
        None => {
            for flag in ["client-crl-file", "client-cert-allowed-hostname"] {
                let is_unset = values.some(flag).is_none();
                ensure!(
                    is_unset,
                    "--{flag} needs --trusted-ca-file: without it, clients need no certificate"
                );
            }
            ClientCertificates::NotRequested
        }
    };
    Ok(clients)
}

/// Returns the TLS settings for connections between members, or `None` if no peer URL uses TLS.
pub(super) fn peer_tls(
    values: &Values,
    urls: &[ListenUrl],
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<PeerTls>> {
    if values.switch("peer-client-cert-auth") {
        for url in urls.iter().filter(|url| !url.tls) {
            warnings.push(format!(
                "{url} does not use TLS: --peer-client-cert-auth is ignored for it"
            ));
        }
    }

    let configured_files = certificate_files(values, "peer-cert-file", "peer-key-file")?;
    let Some(tls_url) = urls.iter().find(|url| url.tls) else {
        if configured_files.is_some() {
            warnings.push(
                "--listen-peer-urls do not use TLS: --peer-cert-file and --peer-key-file are ignored"
                    .to_owned(),
            );
        }
        return Ok(None);
    };

    let Some(files) = configured_files else {
        ensure!(
            values.switch("peer-auto-tls"),
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {tls_url} with HTTPS scheme"
        );
        return self_signed_peer_tls(values, urls, data_dir).map(Some);
    };

    let PeerVerification { clients, ca } = peer_verification(values, warnings)?;
    let server = server(values, files.clone(), clients)?;

    // Outgoing connections present the server certificate unless a client certificate is set.
    let client_files = certificate_files(values, "peer-client-cert-file", "peer-client-key-file")?;
    let CertificateFiles { certificate, key } = client_files.unwrap_or(files);
    Ok(Some(PeerTls {
        server,
        certificate,
        key,
        ca: Some(ca),
        local_address: local_address(values),
    }))
}

/// Returns the TLS settings for `--peer-auto-tls`. Members then use self-signed certificates and do
/// not verify each other, so the peer verification flags are refused.
fn self_signed_peer_tls(values: &Values, urls: &[ListenUrl], data_dir: &Path) -> Result<PeerTls> {
    if let Some(flag) = first_set_flag(values, &PEER_VERIFICATION_FLAGS) {
        bail!(
            "--{flag} cannot be used with --peer-auto-tls: set --peer-cert-file and --peer-key-file"
        );
    }

    let years = values.number("self-signed-cert-validity");
    let files = self_signed::pair(&data_dir.join("fixtures/peer"), urls, years)
        .context("--peer-auto-tls")?;
    let server = server(values, files.clone(), ClientCertificates::NotRequested)?;
    let CertificateFiles { certificate, key } = files;
    Ok(PeerTls {
        server,
        certificate,
        key,
        ca: None,
        local_address: local_address(values),
    })
}

/// How a member verifies the certificates of other members.
struct PeerVerification {
    /// The certificate requirements for incoming peer connections.
    clients: ClientCertificates,
    /// The CA file that verifies other members on outgoing peer connections.
    ca: PathBuf,
}

/// Returns the certificate requirements for incoming peer connections, and the CA file that
/// verifies other members on outgoing connections.
fn peer_verification(values: &Values, warnings: &mut Vec<String>) -> Result<PeerVerification> {
    if let Some(ca) = values.some("peer-trusted-ca-file") {
        let common_names = texts(values, "peer-cert-allowed-cn");
        let clients = ClientCertificates::Required {
            ca: ca.into(),
            revocation_list: values.some("peer-crl-file").map(PathBuf::from),
            names_user: false,
            allowed: allowed(common_names, texts(values, "peer-cert-allowed-hostname"))?,
            must_match_address: !values.switch("peer-skip-client-san-verification"),
        };
        return Ok(PeerVerification {
            clients,
            ca: ca.into(),
        });
    }

    if let Some(flag) = first_set_flag(values, &PEER_VERIFICATION_FLAGS) {
        bail!("--{flag} needs --peer-trusted-ca-file: set the CA of the other members");
    }

    warnings.push(
        "--peer-trusted-ca-file is not set: every client is accepted as a member, without a certificate"
            .to_owned(),
    );

    // Without a peer CA, outgoing connections are verified against the system's CA certificates.
    let system_ca = SYSTEM_CA_FILES
        .into_iter()
        .find(|path| Path::new(path).exists());
    Ok(PeerVerification {
        clients: ClientCertificates::NotRequested,
        ca: system_ca.unwrap_or(SYSTEM_CA_FILES[0]).into(),
    })
}

/// Builds a server's TLS settings, with the TLS versions and cipher suites that the flags specify.
fn server(
    values: &Values,
    files: CertificateFiles,
    clients: ClientCertificates,
) -> Result<ServerTls> {
    let versions = versions(values)?;
    let suites = values.list("cipher-suites");
    ensure!(
        suites.is_empty() || versions.allows_1_2(),
        "--cipher-suites cannot be configured when only TLS1.3 is enabled: leave it out"
    );
    let cipher_suites = parse_cipher_suites(suites).context("--cipher-suites")?;
    ensure!(
        versions.can_use(&cipher_suites),
        "--cipher-suites lists only suites of TLS 1.3, but --tls-max-version is TLS1.2: \
         add a suite of TLS 1.2, or allow TLS1.3"
    );

    let CertificateFiles { certificate, key } = files;
    Ok(ServerTls {
        certificate,
        key,
        clients,
        versions,
        cipher_suites,
    })
}

/// Returns the first of `flags` that has a value or is switched on.
fn first_set_flag(values: &Values, flags: &[&'static str]) -> Option<&'static str> {
    flags.iter().copied().find(|flag| values.is_enabled(flag))
}

fn texts(values: &Values, name: &str) -> Vec<String> {
    values.list(name).into_iter().map(str::to_owned).collect()
}

fn allowed(common_names: Vec<String>, hosts: Vec<String>) -> Result<AllowedNames> {
    Ok(match (common_names.is_empty(), hosts.is_empty()) {
        (true, true) => AllowedNames::Any,
        (false, true) => AllowedNames::CommonNames(common_names),
        (true, false) => AllowedNames::Hosts(hosts),
        (false, false) => {
            bail!(
                "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive: set only one"
            )
        }
    })
}

/// Reads a certificate path and a key path from two flags, which must be set together.
fn certificate_files(
    values: &Values,
    certificate_flag: &str,
    key_flag: &str,
) -> Result<Option<CertificateFiles>> {
    match (values.some(certificate_flag), values.some(key_flag)) {
        (Some(certificate), Some(key)) => Ok(Some(CertificateFiles {
            certificate: certificate.into(),
            key: key.into(),
        })),
        (None, None) => Ok(None),
        (Some(_), None) => bail!("--{certificate_flag} needs --{key_flag}: set both"),
        (None, Some(_)) => bail!("--{key_flag} needs --{certificate_flag}: set both"),
    }
}

fn versions(values: &Values) -> Result<TlsVersions> {
    let version = |name: &str, default| match values.text(name) {
        "TLS1.2" => TlsVersion::V1_2,
        "TLS1.3" => TlsVersion::V1_3,
        _ => default,
    };
    let oldest = version("tls-min-version", TlsVersion::V1_2);
    TlsVersions::new(oldest, version("tls-max-version", TlsVersion::V1_3))
        .context("--tls-min-version")
}
