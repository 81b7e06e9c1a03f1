//! Checks the names in a certificate, after its CA was verified.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::tls_settings::AllowedNames;

impl AllowedNames {
    /// Checks the names of a certificate that the CA has signed.
    ///
    /// # Errors
    /// Returns the TLS error for the other end if the certificate has no allowed name.
    pub(crate) fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), Error> {
        let is_allowed = match self {
            Self::Any => true,
            Self::CommonNames(names) => super::user(leaf)
                .is_some_and(|common_name| names.iter().any(|name| **name == *common_name)),
            Self::Hosts(hosts) => {
                let parsed = ParsedCertificate::try_from(leaf)?;
                let names = hosts
                    .iter()
                    .filter_map(|host| ServerName::try_from(host.as_str()).ok());
                names
                    .into_iter()
                    .any(|name| verify_server_name(&parsed, &name).is_ok())
            }
        };
        if is_allowed {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

/// Accepts a client certificate only if the wrapped verifier accepts it and its name is allowed.
#[derive(Debug)]
pub(super) struct NameVerifier {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    pub(super) allowed: AllowedNames,
}

impl ClientCertVerifier for NameVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(leaf, intermediates, now)?;
        self.allowed.check(leaf).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Checks that a certificate is valid for the IP address of a client, as etcd does.
///
/// If the certificate lists IP addresses or host names, the client's address must be one of the
/// listed addresses or belong to one of the listed hosts.
///
/// # Errors
/// Fails if the address does not match. The message lists the certificate's names and the address.
pub(crate) async fn check_address(leaf: &CertificateDer<'_>, address: IpAddr) -> io::Result<()> {
    let address = address.to_canonical();
    let AlternativeNames { addresses, hosts } = alternative_names(leaf);
    let has_no_names = addresses.is_empty() && hosts.is_empty();
    if has_no_names || addresses.contains(&address) {
        return Ok(());
    }

    // Resolve the certificate's host names, and accept the client if any resolves to its address.
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let Ok(mut host_addresses) = tokio::net::lookup_host((host.as_str(), 0)).await else {
            continue;
        };
        if host_addresses.any(|host_address| host_address.ip().to_canonical() == address) {
            return Ok(());
        }
    }

    // Fall back to a reverse DNS lookup, which can also match wildcard names.
    if !hosts.is_empty() {
        let name = tokio::task::spawn_blocking(move || name_of(address))
            .await
            .ok()
            .flatten();
        if name.is_some_and(|name| hosts.iter().any(|host| host_matches(host, &name))) {
            return Ok(());
        }
    }

    let text =
        format!("the certificate is valid for {addresses:?} {hosts:?}, and not for {address}");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
}

/// Whether a DNS name from a certificate, which may begin with a `*.` wildcard, matches `name`.
fn host_matches(host: &str, name: &str) -> bool {
    host.strip_prefix('*').map_or(host == name, |domain| {
        domain.starts_with('.') && name.ends_with(domain)
    })
}

/// The subject alternative names of a certificate.
struct AlternativeNames {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

fn alternative_names(leaf: &CertificateDer<'_>) -> AlternativeNames {
    let mut addresses = Vec::new();
    let mut hosts = Vec::new();
    let Ok((_, certificate)) = X509Certificate::from_der(leaf) else {
        return AlternativeNames { addresses, hosts };
    };

    let names = certificate.subject_alternative_name().ok().flatten();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                addresses.extend(v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)));
            }
            _ => {}
        }
    }
    AlternativeNames { addresses, hosts }
}

/// Looks up the host name of an IP address with the system resolver. Blocks the thread.
#[expect(unsafe_code, reason = "the standard library has no reverse lookup")]
fn name_of(address: IpAddr) -> Option<String> {
    let socket = rustix::net::SocketAddrAny::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; 1025];
    // SAFETY: the address has the given length, and at most 1025 bytes are written, the length of `name`.
    let outcome = unsafe {
        libc::getnameinfo(
            socket.as_ptr().cast(),
            socket.addr_len(),
            name.as_mut_ptr().cast(),
            1025,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };

    let name = std::ffi::CStr::from_bytes_until_nul(&name)
        .ok()?
        .to_str()
        .ok()?;
    (outcome == 0).then(|| name.trim_end_matches('.').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(names: &[&str]) -> CertificateDer<'static> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "member");
        params.self_signed(&key).unwrap().der().clone()
    }

    /// etcd's `checkCertSAN`.
    #[tokio::test]
    async fn a_certificate_is_valid_for_the_addresses_it_lists() {
        let parse = |address: &str| address.parse::<IpAddr>().unwrap();
        for (names, address, is_valid) in [
            (&[][..], "10.0.0.1", true),
            (&["10.0.0.1"], "10.0.0.1", true),
            (&["10.0.0.1"], "::ffff:10.0.0.1", true),
            (&["10.0.0.1"], "10.0.0.2", false),
            (&["localhost"], "127.0.0.1", true),
            (&["10.0.0.1", "localhost"], "127.0.0.1", true),
            (&["localhost"], "192.0.2.1", false),
        ] {
            let outcome = check_address(&certificate(names), parse(address)).await;
            assert_eq!(
                outcome.is_ok(),
                is_valid,
                "{names:?} from {address}: {outcome:?}"
            );
        }
        assert!(name_of(parse("127.0.0.1")).is_some_and(|name| name.starts_with("localhost")));
        assert!(
            host_matches("*.example.org", "a.example.org")
                && !host_matches("*.example.org", "example.org")
        );
    }

    #[test]
    fn only_allowed_names_are_accepted() {
        let leaf = certificate(&["a.example.org", "10.0.0.1"]);
        let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        for (allowed, is_accepted) in [
            (AllowedNames::Any, true),
            (AllowedNames::CommonNames(list(&["other", "member"])), true),
            (AllowedNames::CommonNames(list(&["other"])), false),
            (AllowedNames::Hosts(list(&["other", "a.example.org"])), true),
            (AllowedNames::Hosts(list(&["10.0.0.1"])), true),
            (AllowedNames::Hosts(list(&["example.org"])), false),
        ] {
            assert_eq!(allowed.check(&leaf).is_ok(), is_accepted, "{allowed:?}");
        }
    }
}
