//! Decides which node announces each load balancer address by ARP and NDP.

pub(crate) mod address_claims;
pub(crate) mod announcing_node;
