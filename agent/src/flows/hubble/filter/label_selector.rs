//! Label selectors of Kubernetes, such as `app=web,tier in (a, b),!canary`.
//!
//! A key can have a source, as in `k8s:app` or `reserved:host`. Without one, labels of all sources match.

use landbridge_kvstore_schema::Label;

use super::InvalidFilter;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct LabelSelector(Vec<Requirement>);

#[derive(Debug, PartialEq, Eq)]
struct Requirement {
    source: Option<String>,
    key: String,
    /// The label values that match, or `None` if any value matches.
    values: Option<Vec<String>>,
    /// Whether the requirement is negated, so that it holds only if no label matches.
    is_negated: bool,
}

impl LabelSelector {
    pub(super) fn parse(text: &str) -> Result<Self, InvalidFilter> {
        let invalid = || {
            let reason = "use a selector such as app=web,tier in (a, b),!canary";
            InvalidFilter::value("label selector", text, reason)
        };
        let requirements = split(text)
            .into_iter()
            .map(Requirement::parse)
            .collect::<Option<Vec<_>>>();
        requirements.map(Self).ok_or_else(invalid)
    }

    pub(super) fn matches<'a, L: Iterator<Item = Label<'a>>>(
        &self,
        labels: impl Fn() -> L,
    ) -> bool {
        self.0.iter().all(|requirement| {
            labels().any(|label| requirement.is_about(label)) != requirement.is_negated
        })
    }
}

impl Requirement {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if let Some(key) = text.strip_prefix('!') {
            return Self::new(key, None, true);
        }
        if let Some((key, value)) = text.split_once("!=") {
            return Self::new(key, Some(vec![value]), true);
        }
        if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
            return Self::new(key, Some(vec![value]), false);
        }
        let Some((key, set)) = text.split_once(char::is_whitespace) else {
            return Self::new(text, None, false);
        };
        let (operator, values) = set.trim_start().split_once('(')?;
        let values = values.strip_suffix(')')?.split(',').collect();
        match operator.trim_end() {
            "in" => Self::new(key, Some(values), false),
            "notin" => Self::new(key, Some(values), true),
            _ => None,
        }
    }

    fn new(key: &str, values: Option<Vec<&str>>, is_negated: bool) -> Option<Self> {
        let is_word =
            |text: &str| !text.contains(|c: char| c.is_whitespace() || "!=(),".contains(c));
        let (source, key) = match key.trim().split_once(':') {
            Some(("any", key)) => (None, key),
            Some((source, key)) => (Some(source.to_owned()), key),
            None => (None, key.trim()),
        };
        let values = values.map(|values| {
            values
                .into_iter()
                .map(|value| value.trim().to_owned())
                .collect::<Vec<_>>()
        });
        let is_valid =
            !key.is_empty() && is_word(key) && values.iter().flatten().all(|value| is_word(value));
        is_valid.then(|| Self {
            source,
            key: key.to_owned(),
            values,
            is_negated,
        })
    }

    fn is_about(&self, label: Label<'_>) -> bool {
        label.key() == self.key
            && self
                .source
                .as_ref()
                .is_none_or(|source| source == label.source())
            && self
                .values
                .as_ref()
                .is_none_or(|values| values.iter().any(|value| value == label.value()))
    }
}

/// Splits a label selector into its requirements, at the commas outside of parentheses.
fn split(text: &str) -> Vec<&str> {
    let mut depth = 0_i32;
    let is_separator = |c: char| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    };
    text.split(is_separator).collect()
}
