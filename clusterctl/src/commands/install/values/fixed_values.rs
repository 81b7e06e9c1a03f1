//! Values of Cilium's chart that are accepted only if they describe what Landbridge does anyway, such
//! as a feature that is switched off.

use anyhow::bail;
use serde_json::Value;

/// One `path=JSON` per line.
const FIXED_VALUES: &str = include_str!("../../../../../deploy/chart/fixed-values.txt");

/// A chart value with a single accepted setting.
pub(super) struct FixedValue {
    /// The dotted path, such as `egressGateway.enabled`.
    path: &'static str,
    accepted: Value,
}

impl FixedValue {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        FIXED_VALUES.lines().filter_map(|line| {
            let (path, accepted) = line.split_once('=')?;
            let accepted = serde_json::from_str(accepted).ok()?;
            Some(Self { path, accepted })
        })
    }

    /// Returns the path of the values that are ignored. For a switch named `enabled`, these are all
    /// settings of its feature.
    pub(super) fn ignored_path(&self) -> &'static str {
        self.path.strip_suffix(".enabled").unwrap_or(self.path)
    }

    /// # Errors
    /// If `values` have another setting than the accepted one.
    pub(super) fn check(&self, values: &Value) -> anyhow::Result<()> {
        let Self { path, accepted } = self;

        let given = path.split('.').fold(values, |parent, name| &parent[name]);
        if given.is_null() || given == accepted || (is_empty(given) && is_empty(accepted)) {
            return Ok(());
        }

        // A list or a map may hold private keys, so only other values are repeated.
        let refused = match given {
            Value::Array(_) | Value::Object(_) => String::new(),
            _ => format!(", and not {given}"),
        };
        bail!(
            "{path}: Landbridge supports only {accepted}{refused}; remove the value, or keep Cilium if the cluster \
             needs the feature"
        );
    }
}

/// Whether a value is an empty string, list or map. Cilium's versions differ in which of them they
/// use for a value that is not set.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_valid() {
        assert_eq!(FixedValue::all().count(), FIXED_VALUES.lines().count());
    }
}
