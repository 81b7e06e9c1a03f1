//! One BGP session, from an open TCP connection until its end (RFC 4271, section 8).
//!
//! ```text
//! open ─► OpenSent ─ OPEN ─► OpenConfirm ─ KEEPALIVE ─► Established ─► all routes, End-of-RIB
//!                                                            └─► changed routes, KEEPALIVE
//! ```
//!
//! The node offers graceful restart (RFC 4724), but not for notifications (RFC 8538). So the router
//! keeps the routes if the connection is merely closed, as it is when the agent stops. It removes
//! them at once after a NOTIFICATION, or when the hold time of a dead node expires.

mod error;
mod framing;
mod open;
#[cfg(test)]
mod tests;
mod updates;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::notification::{BgpNotificationMessage, CeaseError};

pub use self::error::SessionError;
use self::framing::{Inbox, Message, encode};
use self::updates::UpdateWriter;
use crate::plan::{Families, Routes, SessionSettings};

/// How long the router may take to send its OPEN.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The node's addresses, which become the next hops of its routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalEnd {
    pub ipv4: Option<Ipv4Addr>,
    /// A global IPv6 address. Routers do not install routes with an IPv4-mapped next hop.
    pub ipv6: Option<Ipv6Addr>,
    /// The source address of the session, if it is link-local (RFC 2545, section 3).
    pub link_local: Option<Ipv6Addr>,
}

impl LocalEnd {
    /// Returns the families for which the node has a next hop.
    pub const fn families(&self) -> Families {
        Families {
            ipv4: self.ipv4.is_some(),
            ipv6: self.ipv6.is_some(),
        }
    }
}

/// What happened to the node before a session, which tells the router whether the routes of the
/// previous session still work (RFC 4724, section 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// The datapath is new, for example after a reboot.
    Datapath,
    /// The agent has restarted, and the datapath has kept forwarding.
    Agent,
    /// Only the previous session has ended.
    Session,
}

/// What the node and the router have agreed on in their OPEN messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Negotiated {
    pub router_asn: u32,
    pub hold_time: Duration,
    /// The families that both sides have offered.
    pub families: Families,
    /// Whether both sides have offered graceful restart.
    pub has_graceful_restart: bool,
    has_four_octet_asns: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    OpenSent,
    OpenConfirm(Negotiated),
    Established(Negotiated),
}

/// A BGP session in which the node announces routes.
///
/// After an error, write the remaining [output](Session::output) and close the connection.
#[derive(Debug)]
pub struct Session {
    settings: SessionSettings,
    local: LocalEnd,
    state: State,
    inbox: Inbox,
    /// The bytes that wait for the connection. Updates and keepalives are added only while this is
    /// empty, so a router that does not read cannot make it grow.
    outbox: Vec<u8>,
    wanted: Arc<Routes>,
    /// The routes that the router has been sent, or `None` before the first update.
    sent: Option<Arc<Routes>>,
    /// The families that the router has asked to get again (RFC 2918).
    refreshes: Families,
    hold_deadline: Instant,
    next_keepalive: Option<Instant>,
}

impl Session {
    /// Starts a session on a new connection, with an OPEN message as its first output.
    pub fn open(
        now: Instant,
        settings: SessionSettings,
        local: LocalEnd,
        restart: Restart,
        routes: Arc<Routes>,
    ) -> Self {
        let mut outbox = Vec::new();
        encode(&open::message(&settings, restart), &mut outbox);

        Self {
            settings,
            local,
            state: State::OpenSent,
            inbox: Inbox::default(),
            outbox,
            wanted: routes,
            sent: None,
            refreshes: Families::default(),
            hold_deadline: now + OPEN_TIMEOUT,
            next_keepalive: None,
        }
    }

    /// Returns the result of the negotiation, once the session is established.
    pub const fn established(&self) -> Option<Negotiated> {
        match self.state {
            State::Established(negotiated) => Some(negotiated),
            State::OpenSent | State::OpenConfirm(_) => None,
        }
    }

    /// Replaces the routes to announce. Only their difference is sent.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        self.wanted = routes;
        self.queue_updates();
    }

    /// Returns the bytes to write to the connection.
    pub fn output(&self) -> &[u8] {
        &self.outbox
    }

    /// Removes the first `len` bytes of the output, because they have been written.
    pub fn advance_output(&mut self, len: usize) {
        self.outbox.drain(..len);
        self.queue_updates();
    }

    /// Handles bytes from the router, which may end in the middle of a message.
    ///
    /// # Errors
    /// [`SessionError`] if the router has ended the session, or has sent an unacceptable message.
    pub fn receive(&mut self, now: Instant, bytes: &[u8]) -> Result<(), SessionError> {
        self.inbox.extend(bytes);

        if let Err(error) = self.handle_messages(now) {
            return Err(self.fail(error));
        }
        self.queue_updates();
        Ok(())
    }

    /// Returns when [`Session::handle_timers`] has to be called.
    pub fn next_deadline(&self) -> Instant {
        self.next_keepalive
            .map_or(self.hold_deadline, |due| due.min(self.hold_deadline))
    }

    /// Sends a keepalive if one is due.
    ///
    /// # Errors
    /// [`SessionError::HoldTimerExpired`] or [`SessionError::NoOpen`] if the router is silent.
    pub fn handle_timers(&mut self, now: Instant) -> Result<(), SessionError> {
        let (State::OpenConfirm(negotiated) | State::Established(negotiated)) = self.state else {
            if now >= self.hold_deadline {
                return Err(self.fail(SessionError::NoOpen));
            }
            return Ok(());
        };

        if now >= self.hold_deadline {
            return Err(self.fail(SessionError::HoldTimerExpired(negotiated.hold_time)));
        }

        if self.next_keepalive.is_some_and(|due| now >= due) {
            // Any message that is still waiting restarts the router's hold timer too.
            if self.outbox.is_empty() {
                encode(&BgpMessage::KeepAlive, &mut self.outbox);
            }
            self.schedule_keepalive(now, negotiated);
        }
        Ok(())
    }

    /// Tells the router that it is no longer configured, so that it removes the routes at once.
    pub fn cease(&mut self) {
        self.send_cease(CeaseError::PeerDeConfigured { value: [].into() });
    }

    /// Tells the router that BFD has failed (RFC 9384). If the path still works in this direction,
    /// the router would otherwise take the end of the connection for a restart, and keep the routes.
    pub fn cease_for_bfd(&mut self) {
        self.send_cease(CeaseError::BfdDown { value: [].into() });
    }

    fn send_cease(&mut self, reason: CeaseError) {
        let message = BgpMessage::Notification(BgpNotificationMessage::CeaseError(reason));
        encode(&message, &mut self.outbox);
    }

    fn handle_messages(&mut self, now: Instant) -> Result<(), SessionError> {
        while let Some(message) = self.inbox.next_message()? {
            let negotiated = self.handle_message(now, message)?;
            self.hold_deadline = now + negotiated.hold_time;
        }
        Ok(())
    }

    fn handle_message(
        &mut self,
        now: Instant,
        message: Message,
    ) -> Result<Negotiated, SessionError> {
        match (self.state, message) {
            (_, Message::Notification { code, subcode }) => {
                Err(SessionError::Notification { code, subcode })
            }
            (State::OpenSent, Message::Open(body)) => {
                let negotiated = open::negotiate(&self.settings, &body)?;
                self.state = State::OpenConfirm(negotiated);
                encode(&BgpMessage::KeepAlive, &mut self.outbox);
                self.schedule_keepalive(now, negotiated);
                Ok(negotiated)
            }
            (State::OpenConfirm(negotiated), Message::Keepalive) => {
                self.state = State::Established(negotiated);
                Ok(negotiated)
            }
            (State::Established(negotiated), Message::Keepalive | Message::Update) => {
                Ok(negotiated)
            }
            (State::Established(negotiated), Message::RouteRefresh(families)) => {
                self.refreshes.ipv4 |= families.ipv4;
                self.refreshes.ipv6 |= families.ipv6;
                Ok(negotiated)
            }
            (_, unexpected) => Err(SessionError::UnexpectedMessage(unexpected.name())),
        }
    }

    fn schedule_keepalive(&mut self, now: Instant, negotiated: Negotiated) {
        let configured =
            Duration::from_secs(self.settings.transport.keepalive_seconds.max(1).into());
        self.next_keepalive = Some(now + configured.min(negotiated.hold_time / 3));
    }

    /// Adds the UPDATE messages that bring the router up to date, unless earlier output is waiting.
    fn queue_updates(&mut self) {
        let Some(negotiated) = self.established() else {
            return;
        };
        let is_current = self.refreshes.is_empty()
            && self
                .sent
                .as_ref()
                .is_some_and(|sent| Arc::ptr_eq(sent, &self.wanted));
        if is_current || !self.outbox.is_empty() {
            return;
        }

        let refreshes = std::mem::take(&mut self.refreshes);
        let sent = self.sent.replace(Arc::clone(&self.wanted));
        let mut writer = UpdateWriter {
            local_asn: self.settings.local_asn,
            local: self.local,
            negotiated,
            output: &mut self.outbox,
        };

        if let Some(sent) = sent {
            writer.write_difference(&sent, &self.wanted, refreshes);
        } else {
            // The router keeps the routes of the previous session until End-of-RIB, so that marker
            // has to follow the complete table.
            writer.write_difference(&Routes::new(), &self.wanted, refreshes);
            writer.write_end_of_rib();
        }
    }

    /// Adds the NOTIFICATION for an error to the output, and returns the error.
    fn fail(&mut self, error: SessionError) -> SessionError {
        if let Some(notification) = error.notification() {
            encode(&BgpMessage::Notification(notification), &mut self.outbox);
        }
        error
    }
}
