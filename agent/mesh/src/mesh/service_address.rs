//! Resolves a service name to the address that clients on this node connect to.

use std::net::SocketAddr;

use landbridge_kvstore_schema::{ClusterName, LocalPort, NamespacedName};

use crate::Mesh;
use crate::maps::protocol_numbers;

/// The IP protocol number of TCP.
const TCP: u8 = 6;

/// The reason why a service name and port cannot be resolved to a cluster IP and TCP port.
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
    #[error("service {service} has no cluster IP, because it is headless")]
    Headless { service: NamespacedName },
}

impl Mesh {
    /// Returns the cluster IP and a TCP port of a service, preferring IPv4. If `port` is 0, the
    /// service must have exactly one TCP port.
    ///
    /// # Errors
    /// [`ServiceAddressError`] if there is no such service or TCP port, or the port is ambiguous.
    pub fn service_address(
        &self,
        service: &NamespacedName,
        port: u16,
    ) -> Result<SocketAddr, ServiceAddressError> {
        let name = || service.clone();
        let record = self.records.services.get(service);
        let record = record.ok_or_else(|| ServiceAddressError::Unknown {
            service: name(),
            cluster: self.local.cluster.clone(),
        })?;

        let is_tcp = |port: &&LocalPort| protocol_numbers(port.protocol).contains(&TCP);
        let tcp_ports: Vec<u16> = record
            .ports
            .iter()
            .filter(is_tcp)
            .map(|port| port.port.get())
            .collect();
        let ports = || match &tcp_ports[..] {
            [] => "none".to_owned(),
            tcp_ports => tcp_ports
                .iter()
                .map(u16::to_string)
                .collect::<Vec<_>>()
                .join(", "),
        };

        let port = match (port, &tcp_ports[..]) {
            (0, [only]) => *only,
            (0, [_, _, ..]) => {
                return Err(ServiceAddressError::SeveralPorts {
                    service: name(),
                    ports: ports(),
                });
            }
            (port, tcp_ports) if tcp_ports.contains(&port) => port,
            (port, _) => {
                return Err(ServiceAddressError::NoPort {
                    service: name(),
                    port,
                    ports: ports(),
                });
            }
        };

        let address = record
            .addresses
            .iter()
            .min()
            .ok_or_else(|| ServiceAddressError::Headless { service: name() })?;
        Ok(SocketAddr::new(*address, port))
    }
}
