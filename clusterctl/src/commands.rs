//! One module for each subcommand.

pub(crate) mod bpf;
pub(crate) mod certs;
pub(crate) mod check;
pub(crate) mod connect;
pub(crate) mod demo;
pub(crate) mod disconnect;
pub(crate) mod drain;
pub(crate) mod drill;
pub(crate) mod events;
pub(crate) mod forward;
pub(crate) mod install;
pub(crate) mod invite;
pub(crate) mod man_pages;
pub(crate) mod node_cidrs;
pub(crate) mod nodes;
pub(crate) mod observe;
pub(crate) mod peers;
pub(crate) mod policy;
pub(crate) mod prune;
pub(crate) mod replace_ca;
pub(crate) mod report;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod why;
