//! Functions that parse, check, rewrite, forward and report a single packet.

pub mod answers;
pub mod datagrams;
pub mod events;
pub mod external_results;
pub mod flow_cache;
pub mod fragments;
pub mod frame;
pub mod icmp_error;
pub mod ndp;
pub mod policy;
pub mod probes;
pub mod rewrite;
pub mod routing;
pub mod tail_calls;
pub mod tunnel;
