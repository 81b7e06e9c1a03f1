//! Reads the validity period, the public key and the issuing CA of a client certificate.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow};
use landbridge_kvstore_client::TlsFiles;
use landbridge_kvstore_schema::Validity;
use landbridge_kvstore_schema::unix_time::unix_seconds;
use x509_parser::pem::Pem;

use super::read;

const READ_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ClientCertificate {
    pub(super) validity: Validity,
    pub(super) public_key: Vec<u8>,
    /// The serial number of the cluster's current CA, if that CA signed the certificate. During a
    /// CA rotation, the new CA comes first in the CA file.
    pub(super) used_ca: Option<String>,
}

impl ClientCertificate {
    /// Reads and parses the client certificate and the CA certificates from the paths in `files`.
    pub(super) fn read(files: &TlsFiles) -> anyhow::Result<Self> {
        Self::parse(&read(&files.certificate)?, &read(&files.ca)?)
    }

    /// Parses the first certificate of a chain. `cas` are the trusted CAs.
    pub(super) fn parse(chain: &str, cas: &str) -> anyhow::Result<Self> {
        let pem = certificates(chain).next();
        let pem = pem.ok_or_else(|| anyhow!("the file has no certificate in PEM format"))?;
        let parsed = pem.parse_x509().context("invalid certificate")?;

        let validity = parsed.validity();
        let used_ca = certificates(cas).next().and_then(|ca| {
            let ca = ca.parse_x509().ok()?;
            parsed.verify_signature(Some(ca.public_key())).ok()?;
            Some(ca.raw_serial_as_string())
        });

        Ok(Self {
            validity: Validity {
                from: validity.not_before.timestamp(),
                until: validity.not_after.timestamp(),
            },
            public_key: parsed.public_key().raw.to_vec(),
            used_ca,
        })
    }

    /// Returns whether the certificate has to be renewed.
    pub(super) fn is_due(&self, now: SystemTime) -> bool {
        self.validity.is_due_for_renewal(unix_seconds(now)) || self.used_ca.is_none()
    }
}

fn certificates(text: &str) -> impl Iterator<Item = Pem> {
    Pem::iter_from_buffer(text.as_bytes())
        .flatten()
        .filter(|block| block.label == "CERTIFICATE")
}

/// Caches the validity period and the issuing CA of the client certificate for the node report.
#[derive(Debug)]
pub(crate) struct CertificateState {
    files: TlsFiles,
    latest: Option<(Instant, Option<(Validity, String)>)>,
}

impl CertificateState {
    pub(crate) const fn new(files: TlsFiles) -> Self {
        Self {
            files,
            latest: None,
        }
    }

    /// Returns the client certificate's validity period and the serial number of its CA, which is
    /// empty unless the current CA signed it. The result is cached for a few seconds, and is `None`
    /// if the certificate cannot be read.
    pub(crate) fn get(&mut self) -> Option<(Validity, String)> {
        if self
            .latest
            .as_ref()
            .is_none_or(|(read_at, _)| read_at.elapsed() >= READ_INTERVAL)
        {
            let certificate = ClientCertificate::read(&self.files).ok();
            let state = certificate.map(|certificate| {
                (
                    certificate.validity,
                    certificate.used_ca.unwrap_or_default(),
                )
            });
            self.latest = Some((Instant::now(), state));
        }
        self.latest.as_ref().and_then(|(_, state)| state.clone())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SerialNumber};

    use super::*;

    #[test]
    fn the_state_is_that_of_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, certificate, key] =
            ["ca.crt", "client.crt", "client.key"].map(|name| dir.path().join(name));
        let files = TlsFiles {
            ca,
            certificate,
            key,
            server_name: None,
        };
        assert_eq!(CertificateState::new(files.clone()).get(), None);
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_790_000_000);
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) =
            (now.into(), (now + Duration::from_hours(1)).into());
        let cas = [1, 2].map(|number| {
            let mut params = CertificateParams::default();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            params.serial_number = Some(SerialNumber::from(number));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (
                params.self_signed(&key).unwrap().pem(),
                Issuer::new(params, key),
            )
        });
        let certificate = params
            .signed_by(
                &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                &cas[0].1,
            )
            .unwrap()
            .pem();
        std::fs::write(&files.certificate, certificate).unwrap();

        let validity = Validity {
            from: 1_790_000_000,
            until: 1_790_003_600,
        };
        let (first, second) = (&cas[0].0, &cas[1].0);
        for (trusted, used) in [
            (first.clone(), "01"),
            (format!("{first}{second}"), "01"),
            // The cluster has a new CA.
            (format!("{second}{first}"), ""),
            (second.clone(), ""),
        ] {
            std::fs::write(&files.ca, trusted).unwrap();
            assert_eq!(
                CertificateState::new(files.clone()).get(),
                Some((validity, used.to_owned()))
            );
            assert_eq!(
                ClientCertificate::read(&files).unwrap().is_due(now),
                used.is_empty()
            );
        }
        assert!(ClientCertificate::parse("no certificate", first).is_err());
    }
}
