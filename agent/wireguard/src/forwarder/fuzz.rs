//! The fuzz harness for the datagrams that reach a border node. See `tests/fuzz/README.md`.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::link::Link;
use super::simulation::{PAYLOAD, Sent, Simulation, node_ref, published_address};
use super::wire::{Id, Packet};

const SEPARATOR: &[u8] = b"\n---\n";
const MAX_DATAGRAMS: usize = 8;

/// The border node under test. Its cluster is the transit cluster of a and b.
const BORDER: &str = "c1";
/// A neighbour that has valid keys, but may reach only cluster c.
const HOSTILE: &str = "d1";
const NODES: [&str; 5] = ["a1", "b1", BORDER, "c2", HOSTILE];

/// Sends datagrams to a border node, and returns whether it has dropped none of them.
///
/// The first byte of each part of `input` says who sends the rest:
///
/// - `h`: the hostile neighbour, as the plaintext of a control message.
/// - `e`: the same, but with a valid echo, so that the message can change the link.
/// - `d`: the hostile neighbour, as data. Two digits select the source and the destination.
/// - any other: a stranger, as it is.
///
/// # Panics
/// Panics if the border node answers a stranger, passes data of the hostile neighbour to another
/// cluster, or no longer forwards the traffic of its other neighbours.
pub fn datagrams(input: &[u8]) -> bool {
    let mut mesh = Simulation::start("a1 b1 C1 c2 D1", "ac bc cd abc");
    mesh.forwarder(BORDER).drops.clear();

    for part in split(input).take(MAX_DATAGRAMS) {
        let Some((kind, rest)) = part.split_first() else {
            continue;
        };

        match kind {
            b'h' => send_from_neighbour(&mut mesh, control_message(rest, false)),
            b'e' => send_from_neighbour(&mut mesh, control_message(rest, true)),
            b'd' => send_from_neighbour(&mut mesh, data(rest)),
            _ => {
                let stranger = SocketAddr::from(([203, 0, 113, 9], 4000));
                assert!(mesh.receive(BORDER, stranger, rest).0.is_empty());
            }
        }
    }

    let is_accepted = mesh.status(BORDER).drops.is_empty();
    mesh.run(Duration::from_millis(100));

    let mut broken_pairs = mesh.broken_pairs();
    broken_pairs.retain(|pair| !pair.contains(HOSTILE));
    assert!(broken_pairs.is_empty(), "{broken_pairs:?}");
    is_accepted
}

fn split(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    std::iter::from_fn(move || {
        let bytes = rest?;
        let end = bytes
            .windows(SEPARATOR.len())
            .position(|part| part == SEPARATOR);

        rest = end.map(|end| &bytes[end + SEPARATOR.len()..]);
        Some(&bytes[..end.unwrap_or(bytes.len())])
    })
}

type Sender<'a> = Box<dyn FnOnce(&mut Link, Instant, &mut Sent) + 'a>;

fn control_message(text: &[u8], has_valid_echo: bool) -> Sender<'_> {
    const ECHO_BYTES: Range<usize> = 17..25;

    Box::new(move |link, now, sent| {
        let (route, echo) = link.route().zip(link.echo()).expect("the link is up");

        let mut text = text.to_vec();
        if has_valid_echo && let Some(field) = text.get_mut(ECHO_BYTES) {
            field.copy_from_slice(&echo.to_be_bytes());
        }
        link.send_control(now, route, text, sent);
    })
}

fn data(digits: &[u8]) -> Sender<'_> {
    let id = move |position: usize| {
        let digit = digits.get(position).copied().unwrap_or_default();
        let node = NODES.get(usize::from(digit.wrapping_sub(b'0')));
        node.map_or(Id(digit.into()), |node| Id::of_node(&node_ref(node)))
    };

    Box::new(move |link, now, sent| {
        let packet = Packet::new(id(0), id(1), &PAYLOAD).expect("the payload has a valid size");
        link.send_data(now, &packet, sent);
    })
}

fn send_from_neighbour(mesh: &mut Simulation, send: Sender<'_>) {
    let now = mesh.now;
    let border = Id::of_node(&node_ref(BORDER));
    let link = mesh.forwarder(HOSTILE).links.get_mut(&border);

    let mut sent = Sent::default();
    send(link.expect("the nodes are neighbours"), now, &mut sent);

    for (_, datagram) in sent.0 {
        let reactions = mesh
            .receive(BORDER, published_address(HOSTILE), &datagram)
            .0;
        assert!(reactions.len() <= 1);

        for (route, reaction) in reactions {
            let is_reply = route.remote == published_address(HOSTILE);
            assert!(is_reply || reaction.len() <= datagram.len());
            assert!(!["a1", "b1"].map(published_address).contains(&route.remote));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_is_handled_as_its_names_say() {
        landbridge_lab::replay_corpus("forwarder", super::datagrams);
    }
}
