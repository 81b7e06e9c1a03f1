//! Accepts client certificates that are themselves in the CA file.
//!
//! etcd accepts them, because Go treats such a certificate as a complete chain. webpki never accepts a CA
//! certificate as a client certificate.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

/// A client certificate verifier that also accepts certificates that are themselves in the CA file.
#[derive(Debug)]
pub(super) struct SelfSignedVerifier {
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) inner: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for SelfSignedVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.trusted.contains(end_entity) {
            check(end_entity, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.inner
            .verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Checks that a certificate is within its validity period and allows client authentication.
fn check(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;

    let now = i64::try_from(now.as_secs())
        .ok()
        .and_then(|now| ASN1Time::from_timestamp(now).ok());
    let now = now.ok_or(Error::FailedToGetCurrentTime)?;
    if now < certificate.validity().not_before {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > certificate.validity().not_after {
        return Err(CertificateError::Expired.into());
    }

    let usage = certificate
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|usage| !usage.value.any && !usage.value.client_auth) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair};

    use super::*;

    #[test]
    fn a_certificate_is_valid_for_its_period_and_purpose() {
        let outcome = |usages: Vec<ExtendedKeyUsagePurpose>, year| {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.extended_key_usages = usages;
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2030, 1, 1);
            let certificate = params
                .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap();
            let now = rcgen::date_time_ymd(year, 1, 2)
                .unix_timestamp()
                .unsigned_abs();
            check(
                certificate.der(),
                UnixTime::since_unix_epoch(std::time::Duration::from_secs(now)),
            )
        };
        assert_eq!(outcome(Vec::new(), 2026), Ok(()));
        assert_eq!(
            outcome(vec![ExtendedKeyUsagePurpose::ClientAuth], 2026),
            Ok(())
        );
        let for_servers = outcome(vec![ExtendedKeyUsagePurpose::ServerAuth], 2026);
        assert_eq!(for_servers, Err(CertificateError::InvalidPurpose.into()));
        assert_eq!(
            outcome(Vec::new(), 2019),
            Err(CertificateError::NotValidYet.into())
        );
        assert_eq!(
            outcome(Vec::new(), 2030),
            Err(CertificateError::Expired.into())
        );
    }
}
