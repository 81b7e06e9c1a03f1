//! The life cycle of connections, in memory and with a paused clock.

mod balancing;
mod direct;
mod frontend;
mod gateway;
mod memory;
mod mtls;
