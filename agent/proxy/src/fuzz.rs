//! Fuzz harnesses for the protocols that the proxy parses. `tests/fuzz/README.md` describes how to
//! run them, and the format of their inputs.
//!
//! A harness panics if it finds a fault. Otherwise, it returns whether the proxy has accepted the
//! input.

mod conversation;
mod http;
mod kafka;
mod tls;

pub use self::http::http;
pub use self::kafka::kafka;
pub use self::tls::tls;

use self::conversation::Turn;

/// Parses a DNS query from a pod, and each answer from a DNS server.
pub fn dns(input: &[u8]) -> bool {
    let turns = Turn::parse_all(input);
    let Some(Turn::Client(query)) = turns.first() else {
        return false;
    };

    let answers = turns.iter().filter_map(|turn| match turn {
        Turn::Server(answer) => Some(*answer),
        Turn::Client(_) | Turn::Pause => None,
    });
    crate::dns::fuzz::exchange(query, answers)
}

/// Splits an input into its first line, which selects how the proxy is set up, and the rest.
fn split_setup(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let line_end = input.iter().position(|byte| *byte == b'\n')?;
    Some((&input[..line_end], &input[line_end + 1..]))
}

#[cfg(test)]
mod tests {
    use landbridge_lab::replay_corpus;

    #[test]
    fn the_dns_corpus_has_its_known_results() {
        replay_corpus("dns", super::dns);
    }

    #[test]
    fn the_http_corpus_has_its_known_results() {
        replay_corpus("http", super::http);
    }

    #[test]
    fn the_kafka_corpus_has_its_known_results() {
        replay_corpus("kafka", super::kafka);
    }

    #[test]
    fn the_tls_corpus_has_its_known_results() {
        replay_corpus("tls", super::tls);
    }
}
