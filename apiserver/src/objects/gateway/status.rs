//! The status of objects, as JSON.

use std::sync::Arc;

use landbridge_kvstore_schema::ObjectName;
use serde_json::{Value, json};

use super::CONTROLLER;
use super::types::{Declared, Revision, Unknown};
use crate::objects::budgets::{OVER_BUDGET, OverBudget};
use crate::objects::{Kind, ObjectId};

/// The lists that several controllers share.
const SHARED_LISTS: [&str; 2] = ["parents", "ancestors"];
/// Conditions that are true if something is wrong.
const NEGATIVE: [&str; 2] = ["Conflicted", "PartiallyInvalid"];
/// Tenants write parts of a message.
const MAX_MESSAGE_CHARS: usize = 400;

/// The status that an object should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub kind: Kind,
    pub namespace: Option<ObjectName>,
    pub name: ObjectName,
    pub revision: Arc<Revision>,
    /// Without times, generations and the entries of other controllers.
    pub(super) wanted: Value,
}

/// Why a condition does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// One of those in the Gateway API.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl From<OverBudget> for Fault {
    fn from(error: OverBudget) -> Self {
        Self::new(OVER_BUDGET, error.to_string())
    }
}

impl Fault {
    pub(super) fn new(reason: &'static str, message: impl AsRef<str>) -> Self {
        Self {
            reason,
            message: message.as_ref().chars().take(MAX_MESSAGE_CHARS).collect(),
        }
    }

    /// # Errors
    /// If there is such a field. `place` is the path of its parent.
    pub(super) fn check_fields(
        reason: &'static str,
        place: &str,
        unknown: &Unknown,
    ) -> Result<(), Self> {
        unknown.keys().next().map_or(Ok(()), |field| {
            Err(Self::new(
                reason,
                format!("{place}.{field} is not supported; remove it"),
            ))
        })
    }
}

pub(super) fn condition(name: &str, result: &Result<(), Fault>) -> Value {
    match result {
        Ok(()) => json!({"type": name, "status": "True", "reason": name, "message": ""}),
        Err(fault) => with_reason(name, false, fault),
    }
}

pub(super) fn with_reason(name: &str, is_true: bool, Fault { reason, message }: &Fault) -> Value {
    json!({"type": name, "status": if is_true { "True" } else { "False" }, "reason": reason, "message": message})
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Status {
    pub(super) fn new<S>(
        kind: Kind,
        Declared { name, revision, .. }: &Declared<S>,
        wanted: Value,
    ) -> Self {
        Self {
            kind,
            namespace: Some(name.namespace.clone()),
            name: name.name.clone(),
            revision: Arc::clone(revision),
            wanted,
        }
    }

    pub fn id(&self) -> ObjectId {
        ObjectId::new(
            self.kind.name(),
            self.namespace.as_ref().map(ObjectName::as_str),
            self.name.as_str(),
        )
    }

    /// Returns what is wrong, one sentence each.
    pub fn problems(&self) -> Vec<String> {
        let parts = ["listeners"]
            .iter()
            .chain(&SHARED_LISTS)
            .flat_map(|list| items(&self.wanted[list]))
            .chain([&self.wanted]);
        let mut problems = Vec::new();
        for (part, condition) in parts
            .flat_map(|part| items(&part["conditions"]).map(move |condition| (part, condition)))
        {
            let is_wrong = (condition["status"] == "True")
                == NEGATIVE.iter().any(|name| condition["type"] == *name);
            // The listeners have said it.
            if is_wrong && condition["reason"] != "ListenersNotValid" {
                let listener = part["name"]
                    .as_str()
                    .map(|name| format!(", listener {name}"))
                    .unwrap_or_default();
                let problem = format!(
                    "{}{listener}: {}",
                    self.id(),
                    condition["message"].as_str().unwrap_or_default()
                );
                problems.extend(Some(problem).filter(|problem| !problems.contains(problem)));
            }
        }
        problems
    }

    /// Returns the fields to write, unless the object has them. `now` is RFC 3339.
    pub fn change(&self, now: &str) -> Option<Value> {
        let (current, mut next) = (&self.revision.status, self.wanted.clone());
        self.complete(&mut next, current, now);
        for list in ["listeners"].into_iter().chain(SHARED_LISTS) {
            let Some(entries) = next.get_mut(list).and_then(Value::as_array_mut) else {
                continue;
            };
            for entry in entries.iter_mut() {
                let keys = ["name", "parentRef", "ancestorRef", "controllerName"];
                let known = items(&current[list])
                    .find(|known| keys.iter().all(|key| known[key] == entry[key]));
                self.complete(entry, known.unwrap_or(&Value::Null), now);
            }
            entries.extend(
                items(&current[list])
                    .filter(|known| list != "listeners" && known["controllerName"] != CONTROLLER)
                    .cloned(),
            );
        }
        // Other controllers may prefer another order.
        let is_same = |(field, value): (&String, &Value)| match value.as_array() {
            Some(all) => {
                all.len() == items(&current[field]).count()
                    && items(&current[field]).all(|known| all.contains(known))
            }
            None => current[field] == *value,
        };
        (!next.as_object()?.iter().all(is_same)).then_some(next)
    }

    /// A condition keeps its time while it keeps its value.
    fn complete(&self, part: &mut Value, current: &Value, now: &str) {
        for condition in part
            .get_mut("conditions")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let known = items(&current["conditions"]).find(|known| {
                ["type", "status"]
                    .iter()
                    .all(|key| known[key] == condition[key])
            });
            condition["lastTransitionTime"] =
                known.map_or_else(|| now.into(), |known| known["lastTransitionTime"].clone());
            condition["observedGeneration"] = self.revision.generation.into();
        }
    }
}
