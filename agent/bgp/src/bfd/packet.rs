//! The BFD control packet (RFC 5880, section 4.1).

use std::time::Duration;

use super::State;

/// The length in bytes of a control packet without authentication.
pub const PACKET_LEN: usize = 24;

const VERSION: u8 = 1;
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const CONTROL_PLANE_INDEPENDENT: u8 = 0x08;
const AUTHENTICATION: u8 = 0x04;
const MULTIPOINT: u8 = 0x01;

/// The role of a packet in a poll sequence, which confirms a change of the intervals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Polling {
    None,
    Poll,
    Final,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) diagnostic: u8,
    pub(super) state: State,
    pub(super) polling: Polling,
    pub(super) detect_multiplier: u8,
    pub(super) my_discriminator: u32,
    pub(super) your_discriminator: u32,
    pub(super) desired_min_tx: Duration,
    pub(super) required_min_rx: Duration,
}

impl Packet {
    /// Returns `None` for a packet that section 6.8.6 says to discard.
    pub(super) fn parse(datagram: &[u8]) -> Option<Self> {
        let (words, _) = datagram.as_chunks::<4>();
        let &[
            header,
            mine,
            yours,
            desired_min_tx,
            required_min_rx,
            _echo,
            ..,
        ] = words
        else {
            return None;
        };
        let [version_and_diagnostic, flags, detect_multiplier, len] = header;

        let packet = Self {
            diagnostic: version_and_diagnostic & 0x1f,
            state: match flags >> 6 {
                0 => State::AdminDown,
                1 => State::Down,
                2 => State::Init,
                _ => State::Up,
            },
            polling: match flags & (POLL | FINAL) {
                0 => Polling::None,
                POLL => Polling::Poll,
                FINAL => Polling::Final,
                _ => return None,
            },
            detect_multiplier,
            my_discriminator: u32::from_be_bytes(mine),
            your_discriminator: u32::from_be_bytes(yours),
            desired_min_tx: Duration::from_micros(u32::from_be_bytes(desired_min_tx).into()),
            required_min_rx: Duration::from_micros(u32::from_be_bytes(required_min_rx).into()),
        };

        let knows_receiver = packet.your_discriminator != 0;
        let is_valid = version_and_diagnostic >> 5 == VERSION
            && (PACKET_LEN..=datagram.len()).contains(&usize::from(len))
            && flags & (AUTHENTICATION | MULTIPOINT) == 0
            && detect_multiplier != 0
            && packet.my_discriminator != 0
            && (knows_receiver || matches!(packet.state, State::AdminDown | State::Down));
        is_valid.then_some(packet)
    }

    pub(super) fn encode(&self) -> [u8; PACKET_LEN] {
        let state: u8 = match self.state {
            State::AdminDown => 0,
            State::Down => 1,
            State::Init => 2,
            State::Up => 3,
        };
        let polling = match self.polling {
            Polling::None => 0,
            Polling::Poll => POLL,
            Polling::Final => FINAL,
        };
        // The datapath keeps the session up without the agent.
        let flags = state << 6 | polling | CONTROL_PLANE_INDEPENDENT;
        let len = u8::try_from(PACKET_LEN).unwrap_or(u8::MAX);
        let micros = |interval: Duration| u32::try_from(interval.as_micros()).unwrap_or(u32::MAX);

        let words = [
            [
                VERSION << 5 | self.diagnostic,
                flags,
                self.detect_multiplier,
                len,
            ],
            self.my_discriminator.to_be_bytes(),
            self.your_discriminator.to_be_bytes(),
            micros(self.desired_min_tx).to_be_bytes(),
            micros(self.required_min_rx).to_be_bytes(),
            // The node accepts no echo packets.
            [0; 4],
        ];
        let mut bytes = [0; PACKET_LEN];
        bytes.copy_from_slice(words.as_flattened());
        bytes
    }
}
