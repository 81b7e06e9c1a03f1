//! The protocol of the tunnels between nodes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The encapsulation of tunnels between nodes. Both protocols add 50 bytes to a packet over IPv4,
/// and carry the sender's identity in the VNI.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TunnelProtocol {
    /// VXLAN (RFC 7348).
    #[default]
    Vxlan,
    /// Geneve (RFC 8926), without options.
    Geneve,
}

impl TunnelProtocol {
    /// Returns the protocol's name in settings, which is also the name of its kernel module.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Geneve => "geneve",
        }
    }

    /// Returns the UDP port that Linux and Cilium use for the tunnel protocol by default. For VXLAN,
    /// this differs from port 4789 in RFC 7348.
    pub const fn default_port(self) -> u16 {
        match self {
            Self::Vxlan => 8472,
            Self::Geneve => 6081,
        }
    }
}

impl fmt::Display for TunnelProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Vxlan => "VXLAN",
            Self::Geneve => "Geneve",
        })
    }
}

impl FromStr for TunnelProtocol {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Vxlan, Self::Geneve]
            .into_iter()
            .find(|protocol| protocol.name() == text)
            .ok_or("use vxlan or geneve")
    }
}
