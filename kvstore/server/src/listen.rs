//! URLs to listen on, as in etcd's flags: an IP address of this machine with a port, or a Unix socket.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// A URL to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenUrl {
    /// Whether the URL uses TLS, which is true for the schemes `https` and `unixs`.
    pub tls: bool,
    pub address: ListenAddress,
}

/// The address of a [`ListenUrl`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// Why a URL cannot be used to listen on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot listen on {url:?}: {reason}")]
pub struct InvalidListenUrl {
    pub url: String,
    /// A hint that tells the user how to correct the URL.
    pub reason: &'static str,
}

impl ListenUrl {
    /// Returns the URL for a TCP address without TLS.
    pub fn http(address: SocketAddr) -> Self {
        Self {
            tls: false,
            address: ListenAddress::Tcp(address),
        }
    }

    /// Returns the URL for a TCP address with TLS.
    pub fn https(address: SocketAddr) -> Self {
        Self {
            tls: true,
            address: ListenAddress::Tcp(address),
        }
    }
}

impl FromStr for ListenUrl {
    type Err = InvalidListenUrl;

    /// Parses `http://`, `https://`, `unix://` or `unixs://`. As in etcd, the host has to be an IP address or
    /// `localhost`.
    fn from_str(url: &str) -> Result<Self, InvalidListenUrl> {
        let invalid = |reason| InvalidListenUrl {
            url: url.to_owned(),
            reason,
        };
        let (scheme, rest) = url
            .split_once("://")
            .ok_or_else(|| invalid("begin it with http://, https://, unix:// or unixs://"))?;

        match scheme {
            "unix" | "unixs" if rest.is_empty() => Err(invalid("name a path")),
            "unix" | "unixs" => Ok(Self {
                tls: scheme == "unixs",
                address: ListenAddress::Unix(PathBuf::from(rest)),
            }),
            "http" | "https" => {
                let address = ListenAddress::Tcp(parse_host_and_port(rest).map_err(invalid)?);
                Ok(Self {
                    tls: scheme == "https",
                    address,
                })
            }
            _ => Err(invalid(
                "begin it with http://, https://, unix:// or unixs://",
            )),
        }
    }
}

/// Parses the `host:port` part of a listen URL. The error tells the user how to correct the URL.
fn parse_host_and_port(text: &str) -> Result<SocketAddr, &'static str> {
    let (host, port) = text
        .strip_suffix('/')
        .unwrap_or(text)
        .rsplit_once(':')
        .ok_or("name a port")?;
    let port = port
        .parse()
        .map_err(|_| "end it with a port, a number from 0 to 65535")?;

    // Strip the brackets around an IPv6 address.
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    let ip = match host {
        "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
        host => host
            .parse()
            .map_err(|_| "name an IP address of this machine")?,
    };
    Ok(SocketAddr::new(ip, port))
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.tls { "s" } else { "" };
        let scheme = match self.address {
            ListenAddress::Tcp(_) => "http",
            ListenAddress::Unix(_) => "unix",
        };
        write!(formatter, "{scheme}{secure}://{}", self.address)
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(formatter),
            Self::Unix(path) => path.display().fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_and_printing_a_url_round_trips() {
        for text in [
            "http://127.0.0.1:2380",
            "https://[::1]:0",
            "unix://a/b",
            "unixs:///run/store",
        ] {
            assert_eq!(text.parse::<ListenUrl>().unwrap().to_string(), text);
        }
        assert_eq!(
            "http://localhost:1".parse(),
            "http://127.0.0.1:1".parse::<ListenUrl>()
        );
    }

    #[test]
    fn invalid_urls_are_refused() {
        for text in [
            "",
            "127.0.0.1:2380",
            "http://name:1",
            "http://1.2.3.4",
            "http://1.2.3.4:x",
            "unix://",
            "ftp://1.2.3.4:1",
        ] {
            let error = text.parse::<ListenUrl>().unwrap_err();
            assert_eq!(error.url, text);
        }
    }
}
