use super::*;

const INTERVAL: Duration = Duration::from_millis(300);
const NODE: u32 = 11;
const ROUTER: u32 = 77;

/// Returns a packet of a router with the default intervals.
fn router_packet(state: State) -> Packet {
    Packet {
        diagnostic: NO_DIAGNOSTIC,
        state,
        polling: Polling::None,
        detect_multiplier: 3,
        my_discriminator: ROUTER,
        your_discriminator: NODE,
        desired_min_tx: INTERVAL,
        required_min_rx: INTERVAL,
    }
}

fn new_session(now: Instant) -> BfdSession {
    BfdSession::new(now, NonZeroU32::new(NODE).unwrap(), INTERVAL)
}

/// Returns a session that is up, and has no poll sequence in progress.
fn up_session(now: Instant) -> BfdSession {
    let mut session = new_session(now);
    session.receive(now, &router_packet(State::Init).encode());
    assert_eq!(sent(&mut session, now)[0].polling, Polling::Poll);

    let confirmation = Packet {
        polling: Polling::Final,
        ..router_packet(State::Up)
    };
    session.receive(now, &confirmation.encode());
    session
}

fn sent(session: &mut BfdSession, now: Instant) -> Vec<Packet> {
    let packets = std::iter::from_fn(|| session.next_packet(now, 0));
    packets
        .map(|bytes| Packet::parse(&bytes).unwrap())
        .collect()
}

#[test]
fn the_states_follow_section_6_2() {
    use State::{AdminDown, Down, Init, Up};

    let cases: [(&[State], State, u64); 9] = [
        (&[Up], Down, 0),
        (&[AdminDown], Down, 0),
        (&[Down], Init, 0),
        (&[Down, Down], Init, 0),
        (&[Down, AdminDown], Down, 0),
        (&[Down, Up], Up, 0),
        (&[Init, Init], Up, 0),
        (&[Init, AdminDown], Down, 0),
        (&[Init, Down], Down, 1),
    ];

    for (router_states, expected, failures) in cases {
        let now = Instant::now();
        let mut session = new_session(now);
        for state in router_states {
            session.receive(now, &router_packet(*state).encode());
        }

        assert_eq!(session.state, expected, "{router_states:?}");
        assert_eq!(session.failures(), failures, "{router_states:?}");
    }
}

#[test]
fn invalid_packets_change_nothing() {
    let down = router_packet(State::Down).encode();
    let changed = |offset: usize, value: u8| {
        let mut bytes = down.to_vec();
        bytes[offset] = value;
        bytes
    };
    let cases = [
        ("truncated", down[..23].to_vec()),
        ("version", changed(0, 0x40)),
        ("authentication", changed(1, 0x44)),
        ("multipoint", changed(1, 0x41)),
        ("poll and final", changed(1, 0x70)),
        ("multiplier", changed(2, 0)),
        ("too short", changed(3, 23)),
        ("too long", changed(3, 25)),
        ("no sender", changed(7, 0)),
        ("other session", changed(11, 12)),
    ];

    for (name, datagram) in cases {
        let now = Instant::now();
        let mut session = up_session(now);

        session.receive(now, &datagram);

        assert!(session.is_up(), "{name}");
    }
}

#[test]
fn three_intervals_of_silence_end_the_session() {
    let start = Instant::now();
    let mut session = up_session(start);

    sent(&mut session, start + Duration::from_millis(899));
    assert!(session.is_up());

    let packets = sent(&mut session, start + INTERVAL * 3);
    assert_eq!(packets[0].state, State::Down);
    assert_eq!(packets[0].diagnostic, DETECTION_TIME_EXPIRED);
    assert_eq!(packets[0].your_discriminator, 0);
    assert_eq!(session.failures(), 1);
    assert_eq!(session.stand_in_packet(), None);
}

#[test]
fn packets_that_the_datapath_has_answered_are_not_silence() {
    let start = Instant::now();
    let mut session = up_session(start);

    session.note_stand_in(start + INTERVAL * 9);
    sent(&mut session, start + INTERVAL * 10);

    assert!(session.is_up());
}

#[test]
fn a_poll_is_answered_at_once() {
    let now = Instant::now();
    let mut session = up_session(now);
    let poll = Packet {
        polling: Polling::Poll,
        ..router_packet(State::Up)
    };

    session.receive(now, &poll.encode());

    let answers: Vec<_> = sent(&mut session, now)
        .iter()
        .map(|packet| packet.polling)
        .collect();
    assert_eq!(answers, [Polling::Final]);
}

#[test]
fn the_node_promises_no_more_packets_than_the_datapath_could_answer() {
    let now = Instant::now();
    let mut session = up_session(now);
    let slow_router = Packet {
        desired_min_tx: Duration::from_secs(2),
        ..router_packet(State::Up)
    };

    session.receive(now, &slow_router.encode());

    let packets = sent(&mut session, now + INTERVAL);
    assert_eq!(packets[0].desired_min_tx, Duration::from_secs(2));
    assert_eq!(packets[0].polling, Polling::Poll);
}

#[test]
fn the_next_agent_continues_with_the_same_packets() {
    let start = Instant::now();
    let stand_in_packet = up_session(start).stand_in_packet().unwrap();

    let later = start + Duration::from_secs(30);
    let mut resumed = BfdSession::resume(later, &stand_in_packet, INTERVAL, INTERVAL).unwrap();

    assert_eq!(sent(&mut resumed, later)[0].state, State::Up);
    assert_eq!(resumed.stand_in_packet(), Some(stand_in_packet));
}

#[test]
fn a_session_that_the_router_has_given_up_is_not_resumed() {
    let now = Instant::now();
    let stand_in_packet = up_session(now).stand_in_packet().unwrap();

    assert!(BfdSession::resume(now, &stand_in_packet, INTERVAL * 3, INTERVAL).is_none());
}

#[test]
fn a_longer_interval_applies_only_after_the_router_has_confirmed_it() {
    let now = Instant::now();
    let mut session = up_session(now);

    session.set_interval(now, INTERVAL * 10);
    assert_eq!(sent(&mut session, now)[0].polling, Polling::Poll);
    assert_eq!(session.send_interval(), INTERVAL);

    let confirmation = Packet {
        polling: Polling::Final,
        ..router_packet(State::Up)
    };
    session.receive(now, &confirmation.encode());
    assert_eq!(session.send_interval(), INTERVAL * 10);
}

#[test]
fn turning_bfd_off_is_announced_as_no_failure() {
    let last_packet = up_session(Instant::now()).shut_down();

    assert_eq!(Packet::parse(&last_packet).unwrap().state, State::AdminDown);
}
