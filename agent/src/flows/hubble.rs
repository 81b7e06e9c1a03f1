//! Implements the Hubble API, so that Cilium's observability tools can show this node's flows.

pub(crate) mod field_mask;
pub(crate) mod filter;
pub(crate) mod interfaces;
pub(crate) mod message;
pub(crate) mod observer;
pub(crate) mod peers;
pub(crate) mod reader;
