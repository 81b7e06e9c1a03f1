//! TLS settings, for clients and between members.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use landbridge_kvstore_server::{
    AllowedNames, ClientCertificates, ListenUrl, PeerTls, ServerTls, TlsVersion, TlsVersions,
    parse_cipher_suites,
};

use super::{local_address, self_signed};
use crate::flags::Values;

/// Where distributions keep the system's CA certificates.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// TLS for clients and metrics. `None` if no URL uses it.
pub(super) fn of_clients(
    values: &Values,
    urls: &[ListenUrl],
    metrics_urls: &[ListenUrl],
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<ServerTls>> {
    let given = pair(values, "cert-file", "key-file")?;
    let secure = urls.iter().chain(metrics_urls).find(|url| url.tls);
    if given.is_none() && values.switch("auto-tls") && secure.is_some() {
        let years = values.number("self-signed-cert-validity");
        let made = self_signed::pair(&data_dir.join("fixtures/client"), urls, years)
            .context("--auto-tls")?;
        return server(values, made, ClientCertificates::NotRequested).map(Some);
    }
    let Some(pair) = given else {
        if let Some(url) = urls.iter().find(|url| url.tls) {
            bail!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            );
        }
        if let Some(url) = secure {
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
    server(values, pair, clients).map(Some)
}

/// TLS between members. `None` if no URL uses it.
pub(super) fn of_peers(
    values: &Values,
    urls: &[ListenUrl],
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<Option<PeerTls>> {
    let given = pair(values, "peer-cert-file", "peer-key-file")?;
    let Some(secure) = urls.iter().find(|url| url.tls) else {
        if given.is_some() {
            warnings.push(
                "--listen-peer-urls do not use TLS: --peer-cert-file and --peer-key-file are ignored"
                    .to_owned(),
            );
        }
        return Ok(None);
    };
    let local_address = local_address(values);
    let Some((certificate, key)) = given else {
        ensure!(
            values.switch("peer-auto-tls"),
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {secure} with HTTPS scheme"
        );
        let years = values.number("self-signed-cert-validity");
        let made = self_signed::pair(&data_dir.join("fixtures/peer"), urls, years);
        let (certificate, key) = made.context("--peer-auto-tls")?;
        let server = server(
            values,
            (certificate.clone(), key.clone()),
            ClientCertificates::NotRequested,
        )?;
        return Ok(Some(PeerTls {
            server,
            certificate,
            key,
            ca: None,
            local_address,
        }));
    };
    let (clients, ca) = members(values, warnings)?;
    let server = server(values, (certificate.clone(), key.clone()), clients)?;
    let shown = pair(values, "peer-client-cert-file", "peer-client-key-file")?;
    let (certificate, key) = shown.unwrap_or((certificate, key));
    Ok(Some(PeerTls {
        server,
        certificate,
        key,
        ca: Some(ca),
        local_address,
    }))
}

/// The certificates that other members need, and the CA that verifies them on outgoing connections.
fn members(values: &Values, warnings: &mut Vec<String>) -> Result<(ClientCertificates, PathBuf)> {
    if let Some(ca) = values.some("peer-trusted-ca-file") {
        let common_names = texts(values, "peer-cert-allowed-cn");
        let clients = ClientCertificates::Required {
            ca: ca.into(),
            revocation_list: values.some("peer-crl-file").map(PathBuf::from),
            names_user: false,
            allowed: allowed(common_names, texts(values, "peer-cert-allowed-hostname"))?,
            must_match_address: !values.switch("peer-skip-client-san-verification"),
        };
        return Ok((clients, ca.into()));
    }
    let needing_ca = [
        "peer-client-cert-auth",
        "peer-crl-file",
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
    ];
    let needing_ca = needing_ca
        .into_iter()
        .find(|flag| values.some(flag).is_some_and(|value| value != "false"));
    if let Some(flag) = needing_ca {
        bail!("--{flag} needs --peer-trusted-ca-file: set the CA of the other members");
    }
    warnings.push(
        "--peer-trusted-ca-file is not set: every client is accepted as a member, without a certificate"
            .to_owned(),
    );
    let system_ca = SYSTEM_CA_FILES
        .into_iter()
        .find(|path| Path::new(path).exists());
    Ok((
        ClientCertificates::NotRequested,
        system_ca.unwrap_or(SYSTEM_CA_FILES[0]).into(),
    ))
}

/// A TLS server with the versions and cipher suites of the flags.
fn server(
    values: &Values,
    pair: (PathBuf, PathBuf),
    clients: ClientCertificates,
) -> Result<ServerTls> {
    let versions = versions(values)?;
    let suites = values.list("cipher-suites");
    ensure!(
        suites.is_empty() || versions.allows_1_2(),
        "--cipher-suites cannot be configured when only TLS1.3 is enabled: leave it out"
    );
    let cipher_suites = parse_cipher_suites(suites).context("--cipher-suites")?;
    let (certificate, key) = pair;
    Ok(ServerTls {
        certificate,
        key,
        clients,
        versions,
        cipher_suites,
    })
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

fn pair(values: &Values, certificate: &str, key: &str) -> Result<Option<(PathBuf, PathBuf)>> {
    match (values.some(certificate), values.some(key)) {
        (Some(certificate), Some(key)) => Ok(Some((certificate.into(), key.into()))),
        (None, None) => Ok(None),
        (Some(_), None) => bail!("--{certificate} needs --{key}: set both"),
        (None, Some(_)) => bail!("--{key} needs --{certificate}: set both"),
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
