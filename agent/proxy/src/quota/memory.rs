//! Counts buffers against the memory quotas of a connection.
//!
//! A reservation fails instead of waiting, because its data has usually arrived already.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use tokio::sync::SemaphorePermit;

use super::{Account, MAX_OWNERS, Resource};
use crate::transport::{Tap, Transport, tapped};

/// The estimated memory for the entries of one header in the copies of a header map.
const HEADER_OVERHEAD_BYTES: usize = 256;
/// Response headers and trailers up to this size are part of the fixed estimate for a request.
const SMALL_HEADERS_BYTES: usize = 8 << 10;
/// The estimated memory for the keys and record buffers of a TLS session.
const TLS_SESSION_BYTES: usize = 48 << 10;
/// The estimated additional memory during a TLS handshake, whose messages can have 64 KiB.
const TLS_HANDSHAKE_BYTES: usize = 96 << 10;

/// Whether a reservation may use the headroom that each quota keeps for established traffic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// A new connection from a client, or its TLS handshake, must leave the headroom free.
    NewClient,
    Established,
}

/// An amount of memory that counts against a connection's quotas until it is dropped. It may
/// outlive the connection.
#[cfg_attr(test, derive(Default))]
pub(crate) struct Reservation {
    account: Arc<Account>,
    bytes: usize,
}

/// The memory of a TLS session whose handshake is in progress.
pub(crate) struct TlsMemory {
    session: Reservation,
    _handshake: Reservation,
}

struct ReservedData<D, M> {
    data: D,
    _memory: M,
}

/// Estimates the memory that headers or trailers occupy.
pub(crate) fn header_bytes(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| field_bytes(name, value))
        .sum()
}

fn field_bytes(name: &HeaderName, value: &HeaderValue) -> usize {
    name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES
}

impl Account {
    /// Reserves memory, if all quotas have enough left.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> io::Result<Reservation> {
        let mut reservation = Reservation::empty(self);
        reservation.grow_to(bytes)?;
        Ok(reservation)
    }

    /// Counts large headers or trailers until they are dropped. The reservations are attached to
    /// the values, because HTTP/2 can keep headers in a send buffer after their request has ended.
    pub(crate) fn count_headers(self: &Arc<Self>, headers: &mut HeaderMap) -> io::Result<()> {
        if header_bytes(headers) <= SMALL_HEADERS_BYTES {
            return Ok(());
        }

        for (name, value) in headers {
            let memory = self.reserve(field_bytes(name, value))?;
            let data = memory.attach_to(value.clone());

            let mut counted = HeaderValue::from_maybe_shared(data).map_err(io::Error::other)?;
            counted.set_sensitive(value.is_sensitive());
            *value = counted;
        }
        Ok(())
    }
}

impl TlsMemory {
    pub(crate) fn reserve(account: &Arc<Account>, priority: Priority) -> io::Result<Self> {
        let mut session = Reservation::empty(account);
        session.grow_with_priority(TLS_SESSION_BYTES, priority)?;

        let mut handshake = Reservation::empty(account);
        handshake.grow_with_priority(TLS_HANDSHAKE_BYTES, priority)?;

        Ok(Self {
            session,
            _handshake: handshake,
        })
    }

    /// Releases the memory of the handshake, and keeps the rest until `transport` is dropped.
    pub(crate) fn finish_handshake(self, transport: Transport) -> Transport {
        tapped(transport, self.session)
    }
}

impl Reservation {
    pub(super) fn empty(account: &Arc<Account>) -> Self {
        Self {
            account: Arc::clone(account),
            bytes: 0,
        }
    }

    /// Raises a reservation for established traffic to at least `bytes`.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> io::Result<()> {
        self.grow_with_priority(bytes, Priority::Established)
    }

    /// Raises the reservation to at least `bytes`. If a quota has no room, records the refusal and
    /// leaves the reservation unchanged.
    pub(crate) fn grow_with_priority(
        &mut self,
        bytes: usize,
        priority: Priority,
    ) -> io::Result<()> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let missing_bytes = u32::try_from(bytes - self.bytes).map_err(io::Error::other)?;

        let mut permits: [Option<SemaphorePermit<'_>>; MAX_OWNERS] = Default::default();
        for (permit, quota) in permits.iter_mut().zip(&self.account.quotas) {
            if priority == Priority::Established || quota.keeps_headroom(bytes - self.bytes) {
                *permit = quota.memory().try_acquire_many(missing_bytes).ok();
            }
            if permit.is_none() {
                self.account.record_refusal(quota, Resource::Memory);
                return Err(io::Error::other("the memory quota is exhausted"));
            }
        }

        for permit in permits.into_iter().flatten() {
            permit.forget();
        }
        self.bytes = bytes;
        Ok(())
    }

    pub(crate) fn release(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > 0 {
            for quota in &self.account.quotas {
                quota.memory().add_permits(bytes);
            }
        }
    }

    /// Keeps the reservation until the last slice of `data` is dropped, even if that slice waits in
    /// a send buffer after its request has ended.
    pub(crate) fn attach_to(self, data: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(ReservedData {
            data,
            _memory: self,
        })
    }

    /// Keeps a reservation that covers several chunks at least until `data` is dropped.
    pub(crate) fn share_with(self: &Arc<Self>, data: Bytes) -> Bytes {
        Bytes::from_owner(ReservedData {
            data,
            _memory: Arc::clone(self),
        })
    }
}

/// Lets a transport hold a reservation until the transport is dropped.
impl Tap for Reservation {}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

impl<D: AsRef<[u8]>, M> AsRef<[u8]> for ReservedData<D, M> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}
