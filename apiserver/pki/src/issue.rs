//! Defines the subject, validity period and key usage of each kind of certificate that the CA signs.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use landbridge_api::certificates::hubble_names;
use landbridge_kvstore_schema::{ClusterName, store_name};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose,
    IsCa, KeyUsagePurpose, SerialNumber,
};

use crate::user::User;

const DAY: Duration = Duration::from_hours(24);

pub(super) const CA_VALIDITY: Duration = DAY.saturating_mul(3653);
const SERVER_VALIDITY: Duration = DAY.saturating_mul(365);
/// Validity of certificates for users of this cluster.
pub const ADMIN_VALIDITY: Duration = DAY.saturating_mul(365);
/// Validity of certificates for agents on Kubernetes, which renew them every day.
pub const AGENT_VALIDITY: Duration = DAY.saturating_mul(30);
/// The validity period of the client certificates that are issued to peer clusters.
pub const PEER_VALIDITY: Duration = DAY.saturating_mul(90);

/// Certificates are valid from an hour before their creation, for machines whose clock is behind.
const CLOCK_SKEW: Duration = Duration::from_hours(1);

/// The common name of the CA.
pub(super) fn ca_name(cluster: &ClusterName) -> String {
    format!("landbridge-ca-{cluster}")
}

/// Returns the parameters of the CA certificate, which cannot sign other CAs.
pub(super) fn ca(cluster: &ClusterName, now: SystemTime) -> Result<CertificateParams, Error> {
    let mut params = params(&ca_name(cluster), CA_VALIDITY, now, &[])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.use_authority_key_identifier_extension = false;
    Ok(params)
}

/// Returns the parameters of the store's server certificate, which is not valid for client
/// authentication.
pub(super) fn server(
    cluster: &ClusterName,
    hosts: &[String],
    now: SystemTime,
) -> Result<CertificateParams, Error> {
    let mut params = params(&format!("server-{cluster}"), SERVER_VALIDITY, now, hosts)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

/// Returns the parameters of the certificate with which store replicas authenticate each other. The
/// same CA signs all client certificates, so the common name is what identifies a replica.
pub(super) fn replica(
    cluster: &ClusterName,
    hosts: &[String],
    now: SystemTime,
) -> Result<CertificateParams, Error> {
    let mut params = params(&replica_user(cluster), SERVER_VALIDITY, now, hosts)?;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

/// Returns the common name of the store replicas' certificates, which differs from every user name.
pub fn replica_user(cluster: &ClusterName) -> String {
    format!("replica-{cluster}")
}

/// Returns the parameters of a user's client certificate. An agent's certificate is also a server
/// certificate, because Hubble Relay connects to agents.
pub(super) fn user(
    cluster: &ClusterName,
    user: &User,
    validity: Duration,
    now: SystemTime,
) -> Result<CertificateParams, Error> {
    let name = user.common_name(cluster);
    let User::Agent(node) = user else {
        return client(&name, validity, now);
    };
    let mut params = params(
        &name,
        validity,
        now,
        &hubble_names(node.as_str(), cluster.as_str()),
    )?;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ];
    Ok(params)
}

/// Returns the parameters of a client certificate whose common name is `user`.
pub(super) fn client(
    user: &str,
    validity: Duration,
    now: SystemTime,
) -> Result<CertificateParams, Error> {
    let mut params = params(user, validity, now, &[])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// Returns `hosts`, the loopback addresses, and the names that Cilium uses for the store and Hubble Relay.
/// The store's name has no wildcard, because agents rely on it to notice that the cluster was renamed.
///
/// The result is sorted and has no duplicates. Unspecified addresses such as `0.0.0.0` are omitted.
pub(super) fn server_hosts(cluster: &ClusterName, hosts: &[String]) -> Vec<String> {
    let default_hosts =
        ["localhost", "127.0.0.1", "::1", "*.hubble-relay.cilium.io"].map(str::to_owned);
    let all_hosts = hosts
        .iter()
        .cloned()
        .chain(default_hosts)
        .chain([store_name(cluster)]);

    let is_host = |host: &String| {
        !host
            .parse()
            .is_ok_and(|address: IpAddr| address.is_unspecified())
    };
    // An IPv6 address has several spellings. Use the form that a parsed certificate yields.
    let canonical = |host: String| {
        host.parse()
            .map_or(host, |address: IpAddr| address.to_string())
    };

    let mut all_hosts: Vec<_> = all_hosts.filter(is_host).map(canonical).collect();
    all_hosts.sort();
    all_hosts.dedup();
    all_hosts
}

pub(super) fn params(
    common_name: &str,
    validity: Duration,
    now: SystemTime,
    hosts: &[String],
) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    params.distinguished_name = subject;
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + validity).into();
    params.serial_number = Some(serial_number()?);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Returns a serial number with 126 random bits, so that it is positive, nonzero and unique (RFC
/// 5280, section 4.1.2.2).
fn serial_number() -> Result<SerialNumber, Error> {
    let mut bytes = [0; 16];
    let random = landbridge_tls::provider().secure_random;
    random
        .fill(&mut bytes)
        .map_err(|_| Error::RingUnspecified)?;
    bytes[0] = bytes[0] & 0x3f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}
