//! Where the clients on this node call a service.

use std::net::SocketAddr;

use landbridge_kvstore_schema::{ClusterName, LocalPort, NamespacedName};

use crate::Mesh;
use crate::maps::protocol_numbers;

/// IP protocol number.
const TCP: u8 = 6;

/// Why a service cannot be called.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceAddressError {
    #[error("cluster {cluster} has no service {service}")]
    Unknown {
        service: NamespacedName,
        cluster: ClusterName,
    },
    #[error("service {service} has no TCP port {port}; it has {ports}")]
    NoPort {
        service: NamespacedName,
        port: u16,
        ports: String,
    },
    #[error("service {service} has several TCP ports; name one of {ports}")]
    SeveralPorts {
        service: NamespacedName,
        ports: String,
    },
    #[error("service {service} has no address of its own, because it is headless")]
    Headless { service: NamespacedName },
}

impl Mesh {
    /// Returns the cluster IP and a TCP port of a service, IPv4 first. `port` is 0 for the only one.
    ///
    /// # Errors
    /// [`ServiceAddressError`] if there is no such service or TCP port, or the port is ambiguous.
    pub fn service_address(
        &self,
        service: &NamespacedName,
        port: u16,
    ) -> Result<SocketAddr, ServiceAddressError> {
        let (name, cluster) = (|| service.clone(), || self.local.cluster.clone());
        let found = self.services.get(service);
        let found = found.ok_or_else(|| ServiceAddressError::Unknown {
            service: name(),
            cluster: cluster(),
        })?;
        let is_tcp = |port: &&LocalPort| protocol_numbers(port.protocol).contains(&TCP);
        let known: Vec<u16> = found
            .ports
            .iter()
            .filter(is_tcp)
            .map(|port| port.port.get())
            .collect();
        let ports = || match &known[..] {
            [] => "none".to_owned(),
            known => known
                .iter()
                .map(u16::to_string)
                .collect::<Vec<_>>()
                .join(", "),
        };
        let port = match (port, &known[..]) {
            (0, [only]) => *only,
            (0, [_, _, ..]) => {
                return Err(ServiceAddressError::SeveralPorts {
                    service: name(),
                    ports: ports(),
                });
            }
            (wanted, known) if known.contains(&wanted) => wanted,
            (port, _) => {
                return Err(ServiceAddressError::NoPort {
                    service: name(),
                    port,
                    ports: ports(),
                });
            }
        };
        let address = found
            .addresses
            .iter()
            .min()
            .ok_or_else(|| ServiceAddressError::Headless { service: name() })?;
        Ok(SocketAddr::new(*address, port))
    }
}
