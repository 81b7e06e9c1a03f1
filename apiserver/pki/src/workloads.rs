//! The CA of the cluster's workloads, and their certificates (X.509-SVIDs).
//!
//! - The workload CA has its own key, and no store trusts it. A pod's certificate therefore gives no
//!   access to a store, and a store certificate cannot impersonate a pod.
//! - The key is derived from the store CA's key with a one-way function. It is therefore available
//!   to all replicas, survives the loss of the store, and is replaced together with the store CA.
//! - Ed25519 signatures are deterministic, so each replica creates an identical CA certificate.

use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::{ClusterName, SpiffeId};
use rcgen::{
    DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType,
    SerialNumber,
};
use ring::hkdf::{HKDF_SHA256, Salt};

use super::{Certificate, Pki, RequestError, issue, request};

/// Validity of workload certificates. Agents renew them after two thirds of this time, so pods keep
/// working for eight hours without an apiserver.
const VALIDITY: Duration = Duration::from_hours(24);
/// The key derivation label that separates the workload CA from other uses of the store CA's key.
const PURPOSE: &[u8] = b"landbridge workload CA";
/// The bytes that precede the seed in the PKCS #8 encoding of an Ed25519 key (RFC 8410, section
/// 10.3).
const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
];

pub(super) struct WorkloadCa {
    /// The CA certificate in PEM format.
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl WorkloadCa {
    /// Derives the workload CA from a CA of the store. Both CAs have the same validity period.
    pub(super) fn derive(
        cluster: &ClusterName,
        store_ca: &Certificate,
        store_key: &[u8],
    ) -> Result<Self, Error> {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(store_key);
        let mut seed = [0; 32];
        secret
            .expand(&[PURPOSE], HKDF_SHA256)
            .and_then(|key| key.fill(&mut seed))
            .map_err(|_| Error::RingUnspecified)?;
        let key = KeyPair::try_from([&PKCS8_PREFIX[..], &seed].concat())?;

        // Every apiserver replica must create an identical workload CA certificate, so copy the
        // validity period from the store's CA and use a fixed serial number instead of a random
        // one.
        let time = |seconds: i64| {
            SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs())
        };
        let mut params = issue::ca(cluster, SystemTime::UNIX_EPOCH + VALIDITY)?;
        let validity = store_ca.validity();
        params.not_before = time(validity.from).into();
        params.not_after = time(validity.until).into();
        params.serial_number = Some(SerialNumber::from(1));

        // Put the store CA's serial number into the subject, because successive workload CAs must
        // differ in name or serial number (RFC 5280, section 4.1.2.2).
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(
            DnType::CommonName,
            format!("landbridge-workloads-{cluster}"),
        );
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, store_ca.serial_number());
        let domain = format!("spiffe://{}", SpiffeId::trust_domain(cluster));
        params.subject_alt_names = vec![SanType::URI(domain.try_into()?)];

        Ok(Self {
            certificate: params.self_signed(&key)?.pem(),
            issuer: Issuer::new(params, key),
        })
    }
}

impl Pki {
    /// Returns the certificates of the workload CAs in PEM format. The signing CA comes first.
    pub fn workload_cas(&self) -> Vec<String> {
        self.current()
            .signers
            .iter()
            .rev()
            .map(|signer| signer.workloads.certificate.clone())
            .collect()
    }

    /// Signs a certificate signing request for the pods with the security identity `identity`.
    /// Returns a PEM certificate that is valid for both client and server authentication.
    ///
    /// # Errors
    /// [`RequestError`] as for [`Pki::sign_request`].
    pub fn sign_workload_request(
        &self,
        identity: u32,
        id: &SpiffeId,
        request: &str,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        let public_key = request::public_key(request)?;
        let sign = || {
            let names = [SpiffeId::identity_name(&self.cluster, identity)];
            let mut params = issue::params(&format!("identity-{identity}"), VALIDITY, now, &names)?;
            params
                .subject_alt_names
                .push(SanType::URI(id.to_string().try_into()?));
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            // During a CA replacement, keep signing with the old CA until all peers trust the new CA.
            self.limit(params, now)
                .signed_by(&public_key, &self.current().for_servers().workloads.issuer)
        };
        Ok(sign().map_err(RequestError::Signing)?.pem())
    }
}
