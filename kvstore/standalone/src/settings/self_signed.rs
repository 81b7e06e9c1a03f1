//! Self-signed certificates for `--auto-tls` and `--peer-auto-tls`. They encrypt connections, but do not
//! authenticate the server.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use landbridge_daemon::files;
use landbridge_kvstore_server::{ListenAddress, ListenUrl};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};

use super::CertificateFiles;

const YEAR: Duration = Duration::from_hours(365 * 24);

/// Returns the paths of the self-signed certificate and its key in `dir`. If they do not exist,
/// creates a certificate for the hosts in `urls` that is valid for `years` years.
pub(super) fn pair(dir: &Path, urls: &[ListenUrl], years: u64) -> Result<CertificateFiles> {
    let certificate = dir.join("cert.pem");
    let key = dir.join("key.pem");
    if certificate.exists() && key.exists() {
        return Ok(CertificateFiles { certificate, key });
    }
    ensure!(
        (1..=1000).contains(&years),
        "--self-signed-cert-validity is {years}: set it to 1 to 1000 years"
    );

    let hosts = urls.iter().filter_map(|url| match &url.address {
        ListenAddress::Tcp(address) => Some(address.ip().to_string()),
        ListenAddress::Unix(_) => None,
    });
    let mut params =
        CertificateParams::new(hosts.chain(["localhost".to_owned()]).collect::<Vec<_>>())?;
    params
        .distinguished_name
        .push(DnType::OrganizationName, "landbridge-kvstore");
    let now = SystemTime::now();
    let validity = YEAR * u32::try_from(years)?;
    params.not_before = now.into();
    params.not_after = (now + validity).into();
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];

    let key_pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let signed_certificate = params.self_signed(&key_pair)?;

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| dir.display().to_string())?;
    // Write the certificate last, so that an existing certificate implies a complete key file.
    write(&key, &key_pair.serialize_pem())?;
    write(&certificate, &signed_certificate.pem())?;
    Ok(CertificateFiles { certificate, key })
}

/// Writes a file atomically, readable only by this user.
fn write(path: &Path, text: &str) -> Result<()> {
    files::replace(path, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn certificate_is_created_once_and_only_readable_by_this_user() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().join("data/fixtures/client");
        let urls = [
            "https://10.0.0.1:1".parse().unwrap(),
            "unixs://a".parse().unwrap(),
        ];
        let CertificateFiles { certificate, key } = pair(&place, &urls, 1).unwrap();
        let read = || (fs::read(&certificate).unwrap(), fs::read(&key).unwrap());
        let made = read();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&key), mode(&dir.path().join("data"))), (0o600, 0o700));
        pair(&place, &urls, 1).unwrap();
        assert_eq!(read(), made);
        // A key without a certificate, as after a crash, is replaced.
        fs::remove_file(&certificate).unwrap();
        pair(&place, &urls, 1).unwrap();
        assert_ne!(read().1, made.1);
        assert!(pair(&dir.path().join("other"), &urls, 0).is_err());
    }
}
