//! Fuzzes the `ClientHello`, from which the proxy reads the server name.

use std::sync::{Arc, LazyLock};

use bytes::{Buf as _, Bytes};
use serde_json::json;

use super::conversation::{self, Turn, connect_with_policy, play};
use crate::protocols::tls::HANDSHAKE;
use crate::rules::Rules;

const ALLOWED_NAME: &str = "allowed.example";

/// The lengths of the fixed fields that precede the session ID: the legacy version and the random.
const FIXED_FIELDS_BYTES: usize = 2 + 32;
const SERVER_NAME_EXTENSION: u16 = 0;
const HOST_NAME: u8 = 0;

static POLICY: LazyLock<Arc<Rules>> =
    LazyLock::new(|| conversation::policy(json!({"serverNames": [ALLOWED_NAME]})));

/// Plays a script between a TLS client and a server whose policy allows a single server name.
/// Returns whether the server has received anything.
///
/// # Panics
/// Panics if the server receives changed bytes, or a `ClientHello` in which a second parser finds
/// anything but the allowed name.
pub fn tls(input: &[u8]) -> bool {
    let turns = Turn::parse_all(input);
    let transcript = play(&turns, |server| connect_with_policy(&POLICY, server));
    let received = transcript.at_servers.concat();
    if received.is_empty() {
        return false;
    }

    let sent = turns.iter().filter_map(|turn| match turn {
        Turn::Client(bytes) => Some(*bytes),
        Turn::Server(_) | Turn::Pause => None,
    });
    assert!(sent.collect::<Vec<_>>().concat().starts_with(&received));

    let names = server_names(received.into()).expect("the proxy forwards only a valid ClientHello");
    assert_eq!(names, [ALLOWED_NAME]);
    true
}

/// Returns all host names in the `ClientHello` at the start of a stream, in lower case and without
/// a final dot (RFC 8446, section 4.1.2, and RFC 6066, section 3).
fn server_names(stream: Bytes) -> Option<Vec<String>> {
    let mut messages = handshake_messages(stream);
    let _message_type = messages.try_get_u8().ok()?;
    let mut hello = take_vector(&mut messages, 3)?;

    take(&mut hello, FIXED_FIELDS_BYTES)?;
    let _session_id = take_vector(&mut hello, 1)?;
    let _cipher_suites = take_vector(&mut hello, 2)?;
    let _compression_methods = take_vector(&mut hello, 1)?;
    let mut extensions = take_vector(&mut hello, 2)?;

    let mut names = Vec::new();
    while let Ok(extension_type) = extensions.try_get_u16() {
        let mut extension = take_vector(&mut extensions, 2)?;
        if extension_type != SERVER_NAME_EXTENSION {
            continue;
        }

        let mut entries = take_vector(&mut extension, 2)?;
        while entries.try_get_u8() == Ok(HOST_NAME) {
            let name = take_vector(&mut entries, 2)?;
            let name = String::from_utf8_lossy(&name).to_ascii_lowercase();
            names.push(name.trim_end_matches('.').to_owned());
        }
    }
    Some(names)
}

/// Joins the contents of the handshake records at the start of a stream.
fn handshake_messages(mut stream: Bytes) -> Bytes {
    let mut messages = Vec::new();
    while let Ok(HANDSHAKE) = stream.try_get_u8()
        && let Ok(_version) = stream.try_get_u16()
        && let Some(fragment) = take_vector(&mut stream, 2)
    {
        messages.extend(fragment);
    }
    messages.into()
}

/// Takes a field that starts with its own length, in `length_bytes` bytes.
fn take_vector(bytes: &mut Bytes, length_bytes: usize) -> Option<Bytes> {
    let len = bytes.try_get_uint(length_bytes).ok()?;
    take(bytes, len.try_into().ok()?)
}

fn take(bytes: &mut Bytes, len: usize) -> Option<Bytes> {
    (len <= bytes.len()).then(|| bytes.split_to(len))
}
