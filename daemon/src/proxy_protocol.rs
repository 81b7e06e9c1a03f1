//! Reads the header with which a load balancer names its client (versions 1 and 2 of the PROXY protocol).

use std::io;
use std::net::IpAddr;

use bytes::{Buf as _, BytesMut};
use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _};

const TEXT_PREFIX: &[u8] = b"PROXY ";
const MAX_TEXT_BYTES: usize = 107;
/// The fixed part of a binary header, whose last two bytes are the length of the rest.
const BINARY_START_BYTES: usize = 16;
/// Load balancers add at most a few hundred bytes of extensions.
const MAX_BINARY_BYTES: usize = 4096;

/// What a load balancer says about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The client's address, or `None` if the load balancer speaks for itself, as in a health check.
    pub client: Option<IpAddr>,
}

#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Incomplete,
    Invalid,
    Header { len: usize, client: Option<IpAddr> },
}

/// Takes the header from the start of a connection. Returns `None` if the connection starts with
/// anything else. The caller must apply a timeout.
///
/// `unread` holds the bytes that have been read from `connection`, but are not part of the header.
///
/// # Errors
/// If the connection fails, or ends within what may be a header.
pub async fn read_header(
    connection: &mut (impl AsyncRead + Unpin),
    unread: &mut BytesMut,
) -> io::Result<Option<Header>> {
    loop {
        match parse(unread) {
            Parsed::Header { len, client } => {
                unread.advance(len);
                let client = client.map(|client| client.to_canonical());
                return Ok(Some(Header { client }));
            }
            Parsed::Invalid => return Ok(None),
            Parsed::Incomplete => {}
        }

        unread.reserve(MAX_TEXT_BYTES);
        if connection.read_buf(unread).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn parse(bytes: &[u8]) -> Parsed {
    let may_start_with = |prefix: &[u8]| bytes.iter().zip(prefix).all(|(one, other)| one == other);

    if may_start_with(TEXT_PREFIX) {
        parse_text(bytes)
    } else if may_start_with(v2::PROTOCOL_PREFIX) {
        parse_binary(bytes)
    } else {
        Parsed::Invalid
    }
}

fn parse_text(bytes: &[u8]) -> Parsed {
    let Some(end) = bytes
        .iter()
        .take(MAX_TEXT_BYTES)
        .position(|byte| *byte == b'\n')
    else {
        return if bytes.len() < MAX_TEXT_BYTES {
            Parsed::Incomplete
        } else {
            Parsed::Invalid
        };
    };

    let line = &bytes[..=end];
    let client = match v1::Header::try_from(line) {
        Ok(header) if header.header.len() == line.len() => match header.addresses {
            v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Unknown => None,
        },
        _ => return Parsed::Invalid,
    };
    Parsed::Header {
        len: line.len(),
        client,
    }
}

fn parse_binary(bytes: &[u8]) -> Parsed {
    let Some([.., high, low]) = bytes.first_chunk::<BINARY_START_BYTES>() else {
        return Parsed::Incomplete;
    };
    let len = BINARY_START_BYTES + usize::from(u16::from_be_bytes([*high, *low]));
    if len > MAX_BINARY_BYTES {
        return Parsed::Invalid;
    }

    let header = match bytes.get(..len).map(v2::Header::try_from) {
        None => return Parsed::Incomplete,
        Some(Err(_)) => return Parsed::Invalid,
        Some(Ok(header)) => header,
    };
    let client = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
            Some(addresses.source_address.into())
        }
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
            Some(addresses.source_address.into())
        }
        _ => None,
    };
    Parsed::Header { len, client }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn binary(command: u8, extensions: &[u8]) -> Vec<u8> {
        let addresses = [203, 0, 113, 7, 192, 0, 2, 1, 0xc0, 0, 0, 80];
        let len = u16::try_from(addresses.len() + extensions.len()).unwrap();
        [
            v2::PROTOCOL_PREFIX,
            &[0x20 | command, 0x11],
            &len.to_be_bytes(),
            &addresses,
            extensions,
        ]
        .concat()
    }

    #[test]
    fn a_header_is_complete_only_with_its_last_byte() {
        let cases = [
            (
                b"PROXY TCP4 203.0.113.7 192.0.2.1 50000 80\r\n".to_vec(),
                Some("203.0.113.7"),
            ),
            (
                b"PROXY TCP6 2001:db8::7 2001:db8::1 50000 80\r\n".to_vec(),
                Some("2001:db8::7"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (binary(1, &[0xea, 0, 2, 1, 1]), Some("203.0.113.7")),
            (binary(0, &[]), None),
        ];

        for (header, client) in cases {
            for len in 0..header.len() {
                assert_eq!(parse(&header[..len]), Parsed::Incomplete);
            }

            let expected = Parsed::Header {
                len: header.len(),
                client: client.map(|text| text.parse().unwrap()),
            };
            assert_eq!(parse(&[&header[..], b"GET /\r\n"].concat()), expected);
        }
    }

    #[test]
    fn other_beginnings_are_refused() {
        let endless = [TEXT_PREFIX, &[b'x'; 200]].concat();
        let huge = binary(1, &[0; 5000]);

        for bytes in [
            b"GET / HTTP/1.1\r\n",
            &b"PROXY TCP4 a b 1 2\r\n"[..],
            &endless,
            &huge,
        ] {
            assert_eq!(parse(bytes), Parsed::Invalid);
        }
    }

    proptest! {
        #[test]
        fn damaged_headers_cause_no_panic(
            is_text: bool,
            changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
        ) {
            let text = b"PROXY TCP4 203.0.113.7 192.0.2.1 50000 80\r\n";
            let mut bytes = if is_text { text.to_vec() } else { binary(1, &[4, 0, 1, 0]) };
            for (index, byte) in changes {
                *index.get_mut(&mut bytes) = byte;
            }

            parse(&bytes);
        }
    }
}
