//! Parses label selectors of policies.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{LabelExpression, LabelKey, LabelOperator, Selector};
use serde::Deserialize;

use crate::model::{FieldError, FieldPath};

/// Kubernetes' `LabelSelector`. Unknown fields are refused: without a misspelt field, the selector would
/// select everything.
#[derive(Debug, Default, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(in crate::model) struct LabelSelector {
    pub(super) match_labels: Option<BTreeMap<String, String>>,
    match_expressions: Option<Vec<Requirement>>,
}

#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: String,
    values: Option<Vec<String>>,
}

impl LabelSelector {
    /// Converts the label selector into a list of expressions: `matchLabels` sorted by key, followed
    /// by `matchExpressions`. The `key` function parses each label key.
    pub(super) fn read(
        &self,
        path: &FieldPath,
        key: impl Fn(&str) -> LabelKey,
    ) -> Result<Selector, FieldError> {
        let labels_path = path.field("matchLabels");
        let labels = self.match_labels.iter().flatten().map(|(text, value)| {
            let expression = LabelExpression {
                key: key(text),
                operator: LabelOperator::In,
                values: vec![value.clone()],
            };
            not_reserved(&labels_path.field(text), expression)
        });

        let expressions_path = path.field("matchExpressions");
        let expressions =
            self.match_expressions
                .iter()
                .flatten()
                .enumerate()
                .map(|(index, requirement)| {
                    let path = expressions_path.index(index);
                    not_reserved(&path.field("key"), requirement.read(&path, &key)?)
                });

        Ok(Selector {
            expressions: labels.chain(expressions).collect::<Result<_, _>>()?,
        })
    }

    /// Converts a selector for the labels of Kubernetes objects, whose keys have no source.
    pub(in crate::model) fn read_for_objects(
        &self,
        path: &FieldPath,
    ) -> Result<Selector, FieldError> {
        self.read(path, |key| LabelKey {
            source: None,
            key: key.to_owned(),
        })
    }

    /// Removes the expressions on reserved labels, which no pod has. Returns `false` if the selector
    /// requires a reserved label and therefore cannot match any pod.
    pub(super) fn drop_reserved(&mut self) -> bool {
        let is_reserved = |key: &str| {
            key.split_once(':')
                .is_some_and(|(source, _)| source == RESERVED)
        };

        let mut can_match = true;
        if let Some(labels) = &mut self.match_labels {
            can_match = !labels.keys().any(|key| is_reserved(key));
        }
        if let Some(expressions) = &mut self.match_expressions {
            expressions.retain(|expression| {
                if !is_reserved(&expression.key) {
                    return true;
                }

                let is_negative = match expression.operator.as_str() {
                    "NotIn" | "DoesNotExist" => true,
                    "In" | "Exists" => false,
                    // Keep an expression with an unknown operator, so that validation reports it
                    // later.
                    _ => return true,
                };
                can_match &= is_negative;
                false
            });
        }
        can_match
    }
}

/// Whether a `LabelSelector` selects an object with these labels. An invalid selector selects nothing.
pub(in crate::model) fn selects_labels(
    selector: &serde_json::Value,
    labels: &BTreeMap<String, String>,
) -> bool {
    let parsed_selector = LabelSelector::deserialize(selector)
        .ok()
        .and_then(|selector| selector.read_for_objects(&FieldPath::default()).ok());
    parsed_selector.is_some_and(|selector| selector.selects_object(labels))
}

/// The Cilium label source of reserved labels, which identify hosts and the outside world.
const RESERVED: &str = "reserved";

impl Requirement {
    /// Validates one element of `matchExpressions`. `In` and `NotIn` require values, and the other
    /// operators must not have any. The `key` function parses the label key.
    fn read(
        &self,
        path: &FieldPath,
        key: impl Fn(&str) -> LabelKey,
    ) -> Result<LabelExpression, FieldError> {
        let operator = match self.operator.as_str() {
            "In" => LabelOperator::In,
            "NotIn" => LabelOperator::NotIn,
            "Exists" => LabelOperator::Exists,
            "DoesNotExist" => LabelOperator::DoesNotExist,
            other => {
                let message =
                    format!("invalid operator {other:?}, use In, NotIn, Exists or DoesNotExist");
                return Err(path.field("operator").error(message));
            }
        };

        let values = self.values.clone().unwrap_or_default();
        let takes_values = matches!(operator, LabelOperator::In | LabelOperator::NotIn);
        if takes_values == values.is_empty() {
            let rule = if takes_values {
                "needs values"
            } else {
                "takes no values"
            };
            return Err(path.error(format!("operator {} {rule}", self.operator)));
        }

        Ok(LabelExpression {
            key: key(&self.key),
            operator,
            values,
        })
    }
}

/// Rejects an expression on a `reserved:` label. Hosts and external addresses carry such labels,
/// and must be selected with `fromEntities` or `toEntities` instead.
fn not_reserved(
    path: &FieldPath,
    expression: LabelExpression,
) -> Result<LabelExpression, FieldError> {
    if expression.key.source.as_deref() == Some(RESERVED) {
        let message = format!(
            "{} is a reserved label, use fromEntities or toEntities",
            expression.key
        );
        return Err(path.error(message));
    }
    Ok(expression)
}
