//! Stores flag values and validates each value on its own.

use std::collections::BTreeMap;
use std::time::Duration;

use super::parse::UsageError;
use super::{Effect, Flag, Kind, all, find, parse_duration};

/// The flag values from the command line, the environment or the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Values {
    given: BTreeMap<&'static str, String>,
    /// The warnings to log at startup.
    pub(crate) warnings: Vec<String>,
}

impl Values {
    /// Sets the flags in `given`, and leaves all other flags at their defaults.
    ///
    /// # Errors
    /// [`UsageError`] if a flag does not exist or does not accept its value.
    pub(crate) fn of(
        given: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Self, UsageError> {
        let mut values = Self::default();
        for (name, value) in given {
            let flag = find(name).ok_or_else(|| UsageError::NoFlag(name.to_owned()))?;
            values.set(flag, value)?;
        }
        Ok(values)
    }

    /// Sets the value of a flag, replacing any earlier value.
    ///
    /// # Errors
    /// [`UsageError::Value`] if the flag does not accept the value.
    pub(super) fn set(&mut self, flag: &'static Flag, value: String) -> Result<(), UsageError> {
        check(flag, &value).map_err(|reason| UsageError::Value {
            value: value.clone(),
            flag: flag.name,
            reason,
        })?;
        self.given.insert(flag.name, value);
        Ok(())
    }

    pub(crate) fn is_given(&self, name: &str) -> bool {
        find(name).is_some_and(|flag| self.given.contains_key(flag.name))
    }

    /// Returns the value of a flag, or its default. `name` may be an older name of the flag.
    pub(crate) fn text(&self, name: &str) -> &str {
        let Some(flag) = find(name) else { return "" };
        self.given
            .get(flag.name)
            .map_or(flag.default, String::as_str)
    }

    /// Returns the value of a flag, or `None` if the value is empty.
    pub(crate) fn some(&self, name: &str) -> Option<&str> {
        Some(self.text(name)).filter(|text| !text.is_empty())
    }

    /// Whether a boolean flag is true, or a flag of any other type has a non-empty value.
    pub(crate) fn is_enabled(&self, name: &str) -> bool {
        find(name).is_some_and(|flag| match flag.kind {
            Kind::Switch => self.switch(name),
            _ => self.some(name).is_some(),
        })
    }

    /// Returns the value of a flag as a list, split at commas.
    pub(crate) fn list(&self, name: &str) -> Vec<&str> {
        self.text(name)
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .collect()
    }

    pub(crate) fn switch(&self, name: &str) -> bool {
        parse_switch(self.text(name)).unwrap_or(false)
    }

    pub(crate) fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub(crate) fn integer(&self, name: &str) -> i64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        parse_duration(self.text(name)).unwrap_or_default()
    }

    /// Rejects the flags that are unsupported when a store member starts for the first time,
    /// although they are tolerated on a restart.
    ///
    /// # Errors
    /// [`UsageError::Refused`] if a flag is set that is not supported on the first start.
    pub(crate) fn check_first_start(&self) -> Result<(), UsageError> {
        for (flag, _) in self.changed() {
            if let Effect::RefusedOnFirstStart(why) = flag.effect {
                return Err(UsageError::Refused {
                    flag: flag.name,
                    why,
                });
            }
        }
        Ok(())
    }

    /// Returns the flags whose value differs from the default, with their values.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (&'static Flag, &str)> {
        let differs_from_default = |flag: &Flag, value: &str| match flag.kind {
            Kind::Switch => parse_switch(value) != parse_switch(flag.default),
            _ => value != flag.default,
        };
        all().filter_map(move |flag| {
            let value = self.given.get(flag.name)?;
            differs_from_default(flag, value).then_some((flag, value.as_str()))
        })
    }

    /// Refuses unsupported values, and collects a warning for each flag without effect.
    ///
    /// # Errors
    /// [`UsageError::Refused`] for the first value that is not supported.
    pub(super) fn check_effects(&mut self) -> Result<(), UsageError> {
        let mut warnings = Vec::new();
        for (flag, _) in self.changed() {
            match flag.effect {
                Effect::Supported | Effect::RefusedOnFirstStart(_) => {}
                Effect::Ignored(why) => {
                    warnings.push(format!("--{} has no effect: {why}", flag.name));
                }
                Effect::Refused(why) => {
                    return Err(UsageError::Refused {
                        flag: flag.name,
                        why,
                    });
                }
            }
        }
        self.warnings.extend(warnings);
        Ok(())
    }
}

/// Checks that `value` is valid for `flag`. The error says which values are valid.
pub(super) fn check(flag: &Flag, value: &str) -> Result<(), String> {
    let expected = match flag.kind {
        Kind::Switch if parse_switch(value).is_none() => "true or false".to_owned(),
        Kind::Number if value.parse::<u64>().is_err() => "a number, 0 or more".to_owned(),
        Kind::Integer if value.parse::<i64>().is_err() => "a number".to_owned(),
        Kind::Duration if parse_duration(value).is_none() => {
            "a duration such as 5m or 300ms".to_owned()
        }
        Kind::Choice(choices)
            if !(choices.contains(&value) || value.is_empty() && flag.default.is_empty()) =>
        {
            format!("one of {}", choices.join(", "))
        }
        _ => return Ok(()),
    };
    Err(format!("expected {expected}"))
}

/// Parses Go's boolean values.
pub(super) fn parse_switch(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}
