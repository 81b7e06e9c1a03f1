//! The state of the publisher, which writes the cluster's records to the store. It is shown in the
//! cluster status and in metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_objects::PolicyName;
use landbridge_objects::budgets::OverBudget;

use super::GatewayObjects;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublisherState {
    /// Whether this apiserver replica is the elected leader that writes the cluster's records. If
    /// not, the other fields date from when it last was.
    pub publishing: bool,
    /// Whether this replica has written all of the cluster's records to the store since it became
    /// the publisher.
    pub synced: bool,
    /// The store revision as of the publisher's last read or write.
    pub revision: i64,
    /// Messages that explain what currently cannot be published, and why.
    pub problems: Vec<String>,
    pub refused_policies: BTreeMap<PolicyName, OverBudget>,
    pub gateways: Arc<GatewayObjects>,
}
