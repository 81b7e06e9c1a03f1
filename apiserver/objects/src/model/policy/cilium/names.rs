//! Parses DNS names in policy rules.

use landbridge_kvstore_schema::DnsPattern;
use serde::Deserialize;
use serde_json::Value;

use crate::model::policy::part::parse;
use crate::model::{FieldError, FieldPath, Warnings};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(clippy::struct_field_names, reason = "the names in manifests")]
pub(super) struct NameSelector {
    match_name: Option<String>,
    match_pattern: Option<String>,
    /// A list of DNS names. Cilium has no `matchNames` field, but published example policies use it.
    #[schemars(skip)]
    match_names: Option<Vec<String>>,
}

/// Parses the DNS names in `toFQDNs` or `rules.dns`. An invalid element is skipped with a warning, so
/// it allows no traffic.
pub(super) fn names(path: &FieldPath, list: &[Value], warnings: &mut Warnings) -> Vec<DnsPattern> {
    let mut all_patterns = Vec::new();
    for (index, selector) in list.iter().enumerate() {
        match read(&path.index(index), selector, warnings) {
            Ok(patterns) => all_patterns.extend(patterns),
            Err(error) => {
                warnings.push(super::with_effect(error, super::Effect::PartAllowsNothing));
            }
        }
    }
    all_patterns
}

/// Parses one DNS name selector, which must set exactly one of `matchName`, `matchPattern` and
/// `matchNames`. An empty string counts as unset.
fn read(
    path: &FieldPath,
    selector: &Value,
    warnings: &mut Warnings,
) -> Result<Vec<DnsPattern>, FieldError> {
    let NameSelector {
        match_name,
        match_pattern,
        match_names,
    } = parse(path, selector)?;
    let pattern = |field, text: String| {
        DnsPattern::try_from(text).map_err(|error| path.field(field).error(error.to_string()))
    };

    let match_name = match_name.filter(|text| !text.is_empty());
    let match_pattern = match_pattern.filter(|text| !text.is_empty());
    match (match_name, match_pattern, match_names) {
        (Some(name), None, None) if name.contains('*') => Err(path
            .field("matchName")
            .error(format!("{name:?} has a wildcard, use matchPattern"))),
        (Some(name), None, None) => Ok(vec![pattern("matchName", name)?]),
        (None, Some(text), None) => Ok(vec![pattern("matchPattern", text)?]),
        (None, None, Some(names)) => {
            let patterns = names
                .into_iter()
                .map(|name| pattern("matchNames", name))
                .collect::<Result<_, _>>()?;
            warnings.push(
                path.field("matchNames")
                    .error("it works here, but not with Cilium: use one matchName for each name"),
            );
            Ok(patterns)
        }
        _ => Err(path.error("use either matchName or matchPattern")),
    }
}
