//! Fuzzes Kafka requests and responses.

use std::sync::{Arc, LazyLock};

use bytes::{Buf as _, Bytes};
use serde_json::json;

use super::conversation::{self, Turn, connect_with_policy, play};
use super::split_setup;
use crate::protocols::kafka::requested_topics;
use crate::rules::Rules;

const ALLOWED_TOPIC: &str = "good";
/// Only the client ID `admin` may use this topic.
const ADMIN_TOPIC: &str = "log";
/// The offset of the client ID in a request, after the API, its version and the correlation ID.
const CLIENT_ID_OFFSET: usize = 8;

static POLICY: LazyLock<Arc<Rules>> = LazyLock::new(|| {
    conversation::policy(json!({"kafka": [
        {"topic": ALLOWED_TOPIC},
        {"role": "produce", "clientId": "admin", "topic": ADMIN_TOPIC},
    ]}))
});

/// Plays a script between a Kafka client and a broker that has a policy for topics. Returns
/// whether the broker has received anything.
///
/// # Panics
/// Panics if the broker receives a malformed request, or a request for a topic that is denied.
pub fn kafka(input: &[u8]) -> bool {
    let Some((setup, script)) = split_setup(input) else {
        return false;
    };
    let mut turns = Turn::parse_all(script);

    // Most changes to a message would contradict its length prefix, so a script can leave the
    // prefixes to the harness.
    let frames: Vec<Vec<u8>> = turns.iter().map(frame).collect();
    match setup {
        b"messages" => {
            for (turn, frame) in turns.iter_mut().zip(&frames) {
                if let Turn::Client(bytes) | Turn::Server(bytes) = turn {
                    *bytes = frame;
                }
            }
        }
        b"bytes" => {}
        _ => return false,
    }

    let transcript = play(&turns, |broker| connect_with_policy(&POLICY, broker));
    let received = Bytes::from(transcript.at_servers.concat());
    assert_only_allowed_topics(received.clone());
    !received.is_empty()
}

/// Returns the bytes of a turn with a length prefix.
fn frame(turn: &Turn<'_>) -> Vec<u8> {
    let (Turn::Client(message) | Turn::Server(message)) = turn else {
        return Vec::new();
    };
    let len = u32::try_from(message.len()).expect("an input is small");
    [&len.to_be_bytes(), *message].concat()
}

fn assert_only_allowed_topics(mut received: Bytes) {
    while received.has_remaining() {
        let len = received.get_u32() as usize;
        let request = received.split_to(len);

        let topics = requested_topics(&request).expect("the proxy forwards only valid requests");
        let is_from_admin = request[CLIENT_ID_OFFSET..].starts_with(b"\0\x05admin");
        for topic in topics {
            let is_allowed = topic == ALLOWED_TOPIC || (topic == ADMIN_TOPIC && is_from_admin);
            assert!(is_allowed, "the broker has received {request:?}");
        }
    }
}
