//! Finds the pods to which a network policy may apply if its store record cannot be decoded.
//!
//! - If the subject selector of the policy can still be decoded, that selector is used. For
//!   example, a newer apiserver may have added a field elsewhere in the policy.
//! - Otherwise the policy is assumed to select all pods in its namespace, or all pods if it is a
//!   cluster-wide policy.

use landbridge_kvstore_schema::{
    LabelExpression, LabelKey, LabelOperator, LandbridgeRecord, NAMESPACE_LABEL, NamespacedName,
    Selector,
};
use serde::{Deserialize, Serialize};

use crate::PolicyName;

/// The pod selector of a policy record, which may be decodable even if the rules are not.
#[derive(Serialize, Deserialize)]
struct SubjectAlone {
    subject: Selector,
}

impl LandbridgeRecord for SubjectAlone {}

/// Returns a selector that covers all pods to which an undecodable policy record may apply.
pub(super) fn of_unreadable(name: &NamespacedName, key: &str, value: &[u8]) -> Selector {
    if let Ok(SubjectAlone { subject }) = SubjectAlone::decode(key, value) {
        return subject;
    }

    let Some(namespace) = PolicyName::of_record(name).namespace else {
        return Selector::default();
    };
    let key = LabelKey {
        source: Some("k8s".to_owned()),
        key: NAMESPACE_LABEL.to_owned(),
    };
    let values = vec![namespace];
    Selector {
        expressions: vec![LabelExpression {
            key,
            operator: LabelOperator::In,
            values,
        }],
    }
}
