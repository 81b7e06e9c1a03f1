//! Decides which node announces each load balancer address by ARP and NDP, and which routes
//! this node announces with BGP.

pub(crate) mod address_claims;
pub(crate) mod announcing_node;
pub(crate) mod anycast;
pub(crate) mod bgp;
