//! The protocols with which a node announces routes: BGP (RFC 4271) and BFD (RFC 5880).
//!
//! ```text
//! agent/mesh ─ BgpPlan ─► agent/src/bgp ─ bytes, time ─► Session, BfdSession ─ bytes ─► router
//! ```
//!
//! - A node only announces. It never reads the content of an UPDATE, so a router cannot change the
//!   node's routes or fill its memory.
//! - This crate opens no socket and reads no clock. Time and random numbers are arguments.
//! - An error ends only the session in which it occurs.

pub mod bfd;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod plan;
mod session;

pub use plan::{
    AdvertisedInterface, BgpPlan, Families, InterfaceAddresses, PeerId, PlannedSession, Preference,
    Route, RouteOrigin, Routes, SessionSettings, merge_route,
};
pub use session::{LocalEnd, Negotiated, Restart, Session, SessionError};
