//! Hubble's API, so that the tools of Cilium's users show the flows of this node.

pub(crate) mod field_mask;
pub(crate) mod filter;
pub(crate) mod interfaces;
pub(crate) mod message;
pub(crate) mod observer;
pub(crate) mod peers;
pub(crate) mod reader;
