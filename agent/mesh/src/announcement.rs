//! Addresses of load balancers: which node announces each of them by ARP and NDP.

pub(crate) mod address_claims;
pub(crate) mod announcing_node;
