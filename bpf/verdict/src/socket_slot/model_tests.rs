//! Checks sockets that compete for one entry, on a processor that reorders memory accesses.

use std::format;
use std::string::String;
use std::sync::Arc;

use super::*;
use crate::memory_order::model::{self, Word};

/// An entry whose translation is reduced to two words, which is enough to tear it.
struct SharedSlot {
    owner: Word,
    service_port: Word,
    backend_port: Word,
}

impl Barrier for SharedSlot {
    #[track_caller]
    fn barrier(&self) {
        model::barrier();
    }
}

impl Slot for SharedSlot {
    fn owner(&self) -> u64 {
        self.owner.load()
    }

    fn set_owner(&self, owner: u64) {
        self.owner.store(owner);
    }

    fn compare_exchange(&self, old: u64, new: u64) -> bool {
        self.owner.compare_exchange(old, new)
    }

    fn translation(&self) -> SocketTranslation {
        SocketTranslation {
            service_port: port(self.service_port.load()),
            backend_port: port(self.backend_port.load()),
            ..SocketTranslation::default()
        }
    }

    fn set_translation(&self, translation: &SocketTranslation) {
        let number = |port| u16::from_be_bytes(port).into();
        self.service_port.store(number(translation.service_port));
        self.backend_port.store(number(translation.backend_port));
    }
}

impl SharedSlot {
    fn owned_by(socket: u64) -> Arc<Self> {
        Arc::new(Self {
            owner: Word::new(socket),
            service_port: Word::new(socket),
            backend_port: Word::new(socket),
        })
    }
}

fn port(number: u64) -> [u8; 2] {
    u16::try_from(number).unwrap().to_be_bytes()
}

/// Both ports of a socket's translation equal its cookie.
fn translation_of(socket: u64) -> SocketTranslation {
    SocketTranslation {
        service_port: port(socket),
        backend_port: port(socket),
        ..SocketTranslation::default()
    }
}

/// Passes the entry from socket 1 to socket 2, while another CPU reads it for socket `wanted`.
fn reuse_the_entry(wanted: u64) -> Result<(), String> {
    let slot = SharedSlot::owned_by(1);
    let reader = loom::thread::spawn({
        let slot = Arc::clone(&slot);
        move || read(&*slot, wanted)
    });
    release(&*slot, 1);
    assert!(store(&*slot, 2, &translation_of(2)));

    match reader.join().unwrap() {
        Some(translation) if translation != translation_of(wanted) => {
            Err(format!("socket {wanted} has {translation:?}"))
        }
        _ => Ok(()),
    }
}

#[test]
fn a_socket_never_reads_the_translation_of_the_previous_or_the_next_socket() {
    model::check(3, &[|| reuse_the_entry(1), || reuse_the_entry(2)]);
}

#[test]
fn exactly_one_of_two_competing_sockets_gets_the_entry() {
    model::check_with_all_barriers(|| {
        let slot = SharedSlot::owned_by(ConnectedSocket::FREE);
        let other_socket = loom::thread::spawn({
            let slot = Arc::clone(&slot);
            move || store(&*slot, 2, &translation_of(2))
        });
        let has_first_won = store(&*slot, 1, &translation_of(1));
        let has_second_won = other_socket.join().unwrap();

        if has_first_won == has_second_won {
            return Err(format!("both sockets got the result {has_first_won}"));
        }
        let winner = if has_first_won { 1 } else { 2 };
        match read(&*slot, winner) {
            Some(translation) if translation == translation_of(winner) => Ok(()),
            other => Err(format!("socket {winner} has {other:?}")),
        }
    });
}
