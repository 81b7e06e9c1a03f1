//! The protocol for one entry of the `CONNECTED` array, which records the service and the backend of
//! a connected socket.
//!
//! ```text
//!  FREE ─ store ─► WRITING ─► the socket's cookie ─ release ─► FREE
//! ```
//!
//! Sockets whose cookies end in the same bits compete for one entry, on different CPUs.
//!
//! Invariants:
//! - A socket never reads the translation of another socket, nor a part of it. See
//!   [`memory_order`](crate::memory_order) for the barriers that ensure this.
//! - A socket keeps the entry until it releases it.
//!
//! A socket that connects again rewrites its entry in place. The kernel runs the socket programs of
//! one socket under that socket's lock, so they never see the entry in between. Only a packet that
//! the same socket sends at that moment can see parts of both translations.

use landbridge_bpf_maps::{ConnectedSocket, SocketTranslation};

use crate::memory_order::Barrier;

/// One entry of the `CONNECTED` array.
pub trait Slot: Barrier {
    /// Reads [`ConnectedSocket::socket_cookie`].
    fn owner(&self) -> u64;
    fn set_owner(&self, owner: u64);
    /// Atomically replaces the owner if it still equals `old`. Returns whether the owner was
    /// replaced. A successful exchange is also a barrier.
    fn compare_exchange(&self, old: u64, new: u64) -> bool;
    fn translation(&self) -> SocketTranslation;
    fn set_translation(&self, translation: &SocketTranslation);
}

/// Stores the translation of the socket with the cookie `socket`. Returns false if another socket
/// has the entry.
#[inline(always)]
pub fn store(slot: &impl Slot, socket: u64, translation: &SocketTranslation) -> bool {
    let owner = slot.owner();
    let is_available = owner == ConnectedSocket::FREE || owner == socket;
    if !is_available || !slot.compare_exchange(owner, ConnectedSocket::WRITING) {
        return false;
    }

    slot.set_translation(translation);

    // The cookie publishes the entry, so other CPUs must see the translation first.
    slot.barrier();
    slot.set_owner(socket);
    true
}

/// Returns the translation of the socket with the cookie `socket`, or `None` if that socket does
/// not have the entry.
#[inline(always)]
pub fn read(slot: &impl Slot, socket: u64) -> Option<SocketTranslation> {
    if slot.owner() != socket {
        return None;
    }

    slot.barrier();
    let translation = slot.translation();

    // A packet may outlive its socket, so another socket may have taken the entry meanwhile.
    slot.barrier();
    (slot.owner() == socket).then_some(translation)
}

/// Frees the entry if the socket with the cookie `socket` has it.
#[inline(always)]
pub fn release(slot: &impl Slot, socket: u64) {
    // Most sockets have no entry, and a load is cheaper than a failed exchange.
    if slot.owner() == socket {
        slot.compare_exchange(socket, ConnectedSocket::FREE);
    }
}

#[cfg(test)]
mod model_tests;
