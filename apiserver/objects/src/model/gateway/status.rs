//! Builds the status of Gateway API objects as JSON.

use std::sync::Arc;

use landbridge_kvstore_schema::ObjectName;
use serde_json::{Value, json};

use super::CONTROLLER;
use super::types::{Declared, Revision, Unknown};
use crate::model::budgets::{OVER_BUDGET, OverBudget};
use crate::model::{Kind, ObjectId};

/// The lists in a route's or policy's status that Landbridge shares with other Gateway controllers.
const SHARED_LISTS: [&str; 2] = ["parents", "ancestors"];
/// The status condition types with negative polarity: the value `True` indicates a problem.
const NEGATIVE: [&str; 2] = ["Conflicted", "PartiallyInvalid"];
/// The length limit for condition messages, which can quote text that tenants control.
const MAX_MESSAGE_CHARS: usize = 400;

/// The desired status of a Gateway API object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub kind: Kind,
    pub namespace: Option<ObjectName>,
    pub name: ObjectName,
    pub revision: Arc<Revision>,
    /// The desired status, without timestamps, generations and the entries of other controllers.
    pub(super) wanted: Value,
}

/// The reason and message with which a status condition reports a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// The machine-readable `reason` of the condition.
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

    /// Rejects unknown fields. `place` is the path of the object that contains them.
    ///
    /// # Errors
    /// If `unknown` is not empty. The error names the first field.
    pub(super) fn check_fields(
        reason: &'static str,
        place: &str,
        unknown: &Unknown,
    ) -> Result<(), Self> {
        match unknown.keys().next() {
            Some(field) => Err(Self::new(
                reason,
                format!("{place}.{field} is not supported; remove it"),
            )),
            None => Ok(()),
        }
    }
}

pub(super) fn condition(name: &str, result: &Result<(), Fault>) -> Value {
    match result {
        Ok(()) => json!({"type": name, "status": "True", "reason": name, "message": ""}),
        Err(fault) => with_reason(name, false, fault),
    }
}

pub(super) fn with_reason(name: &str, is_true: bool, Fault { reason, message }: &Fault) -> Value {
    let status = if is_true { "True" } else { "False" };
    json!({"type": name, "status": status, "reason": reason, "message": message})
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Whether a status condition reports a problem. `ListenersNotValid` is not counted, because it only
/// repeats what the listeners' own conditions report.
fn reports_problem(condition: &Value) -> bool {
    let is_true = condition["status"] == "True";
    let is_negative = NEGATIVE.iter().any(|name| condition["type"] == *name);
    is_true == is_negative && condition["reason"] != "ListenersNotValid"
}

/// Whether a status field already has the desired value. The order of list entries is ignored,
/// because other controllers may reorder them.
fn is_field_up_to_date(current_value: &Value, desired_value: &Value) -> bool {
    match desired_value.as_array() {
        Some(entries) => {
            entries.len() == items(current_value).count()
                && items(current_value).all(|old_entry| entries.contains(old_entry))
        }
        None => current_value == desired_value,
    }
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

    /// Returns one message for each distinct problem that the object's status conditions report.
    pub fn problems(&self) -> Vec<String> {
        // A Gateway API status has conditions at its top level, and in each entry of its
        // `listeners`, `parents` and `ancestors` lists.
        let parts = ["listeners"]
            .iter()
            .chain(&SHARED_LISTS)
            .flat_map(|list| items(&self.wanted[list]))
            .chain([&self.wanted]);

        let mut problems = Vec::new();
        for part in parts {
            for condition in
                items(&part["conditions"]).filter(|condition| reports_problem(condition))
            {
                let listener = part["name"]
                    .as_str()
                    .map_or_default(|name| format!(", listener {name}"));
                let problem = format!(
                    "{}{listener}: {}",
                    self.id(),
                    condition["message"].as_str().unwrap_or_default()
                );
                if !problems.contains(&problem) {
                    problems.push(problem);
                }
            }
        }
        problems
    }

    /// Returns the status fields to write, or `None` if the object is up to date. `now` is an
    /// RFC 3339 timestamp.
    pub fn change(&self, now: &str) -> Option<Value> {
        let current_status = &self.revision.status;
        let mut new_status = self.wanted.clone();
        self.stamp_conditions(&mut new_status, current_status, now);

        for list in ["listeners"].into_iter().chain(SHARED_LISTS) {
            let Some(entries) = new_status.get_mut(list).and_then(Value::as_array_mut) else {
                continue;
            };
            for entry in entries.iter_mut() {
                // Find the same listener or parent in the current status, to keep its transition times.
                let keys = ["name", "parentRef", "ancestorRef", "controllerName"];
                let old_entry = items(&current_status[list])
                    .find(|old_entry| keys.iter().all(|key| old_entry[key] == entry[key]));
                self.stamp_conditions(entry, old_entry.unwrap_or(&Value::Null), now);
            }

            // Preserve the parent and ancestor statuses that other controllers have written.
            if SHARED_LISTS.contains(&list) {
                let foreign_entries = items(&current_status[list])
                    .filter(|old_entry| old_entry["controllerName"] != CONTROLLER);
                entries.extend(foreign_entries.cloned());
            }
        }

        let is_up_to_date = new_status
            .as_object()?
            .iter()
            .all(|(field, value)| is_field_up_to_date(&current_status[field], value));
        if is_up_to_date {
            None
        } else {
            Some(new_status)
        }
    }

    /// Sets `lastTransitionTime` and `observedGeneration` in the conditions of `part`. A condition
    /// whose status has not changed keeps its transition time.
    fn stamp_conditions(&self, part: &mut Value, current: &Value, now: &str) {
        for condition in part
            .get_mut("conditions")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let old_condition = items(&current["conditions"]).find(|old_condition| {
                ["type", "status"]
                    .iter()
                    .all(|key| old_condition[key] == condition[key])
            });
            condition["lastTransitionTime"] = old_condition.map_or_else(
                || now.into(),
                |old_condition| old_condition["lastTransitionTime"].clone(),
            );
            condition["observedGeneration"] = self.revision.generation.into();
        }
    }
}
