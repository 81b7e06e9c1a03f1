//! The life cycle of connections, in memory and with a paused clock.

mod balancing;
mod direct;
mod fixture;
mod gateway;
mod memory;
mod mtls;
