//! Chooses the library that does the cryptography for all TLS connections and certificates.
//!
//! The library is ring, which WireGuard in user space and the store's tokens use as well. It has
//! no post-quantum key exchange, for which rustls has deprecated it since version 0.23.48.

#![expect(deprecated, reason = "see the documentation of the crate")]

use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

/// Returns the default cipher suites, key exchange groups and signature algorithms.
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Starts the configuration of a client with the default provider, for TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder()
}

/// Starts the configuration of a server with the default provider, for TLS 1.2 and 1.3.
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder()
}
