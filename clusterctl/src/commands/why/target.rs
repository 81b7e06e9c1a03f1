//! Parses how users name the two sides of a connection.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use clap::ValueEnum;

/// The client or the server of a connection to trace, as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) name: Name,
    pub(crate) port: Option<u16>,
    pub(crate) protocol: Option<Protocol>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    /// A pod or a service that the user has named as the client or the server.
    Object {
        /// The name of the `clusterctl` context for the cluster that contains the pod or service,
        /// or `None` for the default cluster.
        cluster: Option<String>,
        /// The object's name, as `NAMESPACE/NAME`.
        name: String,
    },
    Node {
        cluster: String,
        node: String,
    },
    Address(IpAddr),
    /// An external DNS name.
    Host(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
    Sctp,
    /// ICMP echo request, as sent by `ping`
    Icmp,
}

impl Protocol {
    /// Returns the protocol name in upper case, such as `TCP`.
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_uppercase()
    }

    /// Returns the IP protocol number. For IPv6 addresses, the agent replaces ICMP with ICMPv6.
    pub(crate) const fn number(self) -> u32 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
            Self::Icmp => 1,
        }
    }
}

impl Target {
    /// Parses a client or server argument. `is_cluster` reports whether a name is a known context,
    /// which distinguishes `CLUSTER/NODE` from `NAMESPACE/NAME`.
    pub(crate) fn parse(text: &str, is_cluster: impl Fn(&str) -> bool) -> anyhow::Result<Self> {
        let TargetParts {
            name: text,
            port,
            protocol,
        } = split_port(text)?;
        let name = match text.rsplit_once('/') {
            None => text
                .trim_matches(['[', ']'])
                .parse()
                .map_or_else(|_| host(text), Name::Address),
            Some((prefix, last_segment)) => match prefix.rsplit_once('/') {
                Some((cluster, namespace)) => Name::Object {
                    cluster: Some(cluster.to_owned()),
                    name: format!("{namespace}/{last_segment}"),
                },
                None if is_cluster(prefix) => Name::Node {
                    cluster: prefix.to_owned(),
                    node: last_segment.to_owned(),
                },
                None => Name::Object {
                    cluster: None,
                    name: text.to_owned(),
                },
            },
        };

        let parts = match &name {
            Name::Object { name, .. } => name.split('/').collect(),
            Name::Node { cluster, node } => vec![cluster.as_str(), node],
            Name::Address(_) => Vec::new(),
            Name::Host(host) => vec![host.as_str()],
        };
        if parts.iter().any(|part| part.is_empty()) {
            bail!(
                "{text:?} is incomplete: use CLUSTER/NAMESPACE/NAME, CLUSTER/NODE, or an address"
            );
        }
        Ok(Self {
            name,
            port,
            protocol,
        })
    }
}

/// Maps a DNS name such as `cart.shop.svc` to its service. Any other name is an external host.
fn host(text: &str) -> Name {
    let labels: Vec<&str> = text.split('.').collect();
    match labels[..] {
        [service, namespace, "svc", "clusterset", ..] => Name::Object {
            cluster: None,
            name: format!("{namespace}/{service}.clusterset"),
        },
        [service, namespace, "svc", ..] => Name::Object {
            cluster: None,
            name: format!("{namespace}/{service}"),
        },
        _ => Name::Host(text.to_owned()),
    }
}

/// A client or server argument whose port has been split off, but whose name has not been parsed
/// yet.
struct TargetParts<'a> {
    name: &'a str,
    port: Option<u16>,
    protocol: Option<Protocol>,
}

/// Returns the protocol that is traced for a server argument if `--protocol` is not set.
pub(super) fn implied_protocol(text: &str) -> Protocol {
    split_port(text)
        .ok()
        .and_then(|parts| parts.protocol)
        .unwrap_or(Protocol::Tcp)
}

/// Splits the `:PORT`, `:PORT/PROTOCOL` or `:PROTOCOL` suffix off a client or server argument.
/// Any other colon, such as in an IPv6 address, remains part of the name.
fn split_port(text: &str) -> anyhow::Result<TargetParts<'_>> {
    let without_suffix = TargetParts {
        name: text,
        port: None,
        protocol: None,
    };
    if text.parse::<IpAddr>().is_ok() {
        return Ok(without_suffix);
    }
    let Some((name, suffix)) = text.rsplit_once(':') else {
        return Ok(without_suffix);
    };

    let ignore_case = true;
    let parse_protocol = |text: &str| Protocol::from_str(text, ignore_case).ok();
    if let Some(protocol) = parse_protocol(suffix) {
        return Ok(TargetParts {
            name,
            port: None,
            protocol: Some(protocol),
        });
    }
    if !suffix.starts_with(|char: char| char.is_ascii_digit()) {
        return Ok(without_suffix);
    }

    let (port, protocol_name) = suffix
        .split_once('/')
        .map_or((suffix, None), |(port, protocol_name)| {
            (port, Some(protocol_name))
        });
    let unknown =
        || format!("{text:?}: use a protocol as in {port}/udp; there are tcp, udp, sctp and icmp");
    let protocol = protocol_name
        .map(|protocol_name| parse_protocol(protocol_name).with_context(unknown))
        .transpose()?;
    let port = port.parse().ok().filter(|port| *port > 0);
    let port = port
        .with_context(|| format!("{text:?} has an invalid port: use a number from 1 to 65535"))?;
    Ok(TargetParts {
        name,
        port: Some(port),
        protocol,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(cluster: Option<&str>, name: &str) -> Name {
        Name::Object {
            cluster: cluster.map(str::to_owned),
            name: name.to_owned(),
        }
    }

    #[test]
    fn both_sides_can_be_named_in_many_ways() {
        let node = Name::Node {
            cluster: "a".to_owned(),
            node: "a1".to_owned(),
        };
        let address = |text: &str| Name::Address(text.parse().unwrap());
        let host = |text: &str| Name::Host(text.to_owned());
        for (text, name, port, protocol) in [
            ("a/shop/web-1", object(Some("a"), "shop/web-1"), None, None),
            (
                "b/shop/db:5432",
                object(Some("b"), "shop/db"),
                Some(5432),
                None,
            ),
            ("shop/cart", object(None, "shop/cart"), None, None),
            (
                "cart.shop.svc.cluster.local:80",
                object(None, "shop/cart"),
                Some(80),
                None,
            ),
            (
                "cart.shop.svc.clusterset.local",
                object(None, "shop/cart.clusterset"),
                None,
                None,
            ),
            ("a/a1", node.clone(), None, None),
            ("a/a1:icmp", node, None, Some(Protocol::Icmp)),
            (
                "a/kube-system/dns:53/UDP",
                object(Some("a"), "kube-system/dns"),
                Some(53),
                Some(Protocol::Udp),
            ),
            (
                "arn:aws:eks:x:12:cluster/p/shop/db:80",
                object(Some("arn:aws:eks:x:12:cluster/p"), "shop/db"),
                Some(80),
                None,
            ),
            ("10.1.1.5:80", address("10.1.1.5"), Some(80), None),
            ("fd10::5", address("fd10::5"), None, None),
            ("[fd10::5]:80", address("fd10::5"), Some(80), None),
            ("example.com:443", host("example.com"), Some(443), None),
        ] {
            let found = Target::parse(text, |name| name == "a").unwrap();
            assert_eq!(
                found,
                Target {
                    name,
                    port,
                    protocol
                },
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_names_are_refused_with_the_reason() {
        for (text, expected) in [
            ("a/shop/db:70000", "invalid port"),
            ("a/shop/db:0", "invalid port"),
            ("a/shop/db:80/quic", "tcp, udp, sctp and icmp"),
            ("a//db", "is incomplete"),
            ("a/", "is incomplete"),
            ("", "is incomplete"),
        ] {
            let error = Target::parse(text, |name| name == "a")
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
