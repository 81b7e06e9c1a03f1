//! Validated names of Kubernetes objects. Each name forms one path segment of a store key.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::excerpt::Excerpt;

/// The name of a node, a namespace, a service or an endpoint slice.
///
/// 1 to 253 lower case letters, digits, `-` and `.`, starting and ending with a letter or digit. These are
/// the characters of a DNS subdomain, the widest rule for names of these objects (RFC 1123 section 2.1;
/// Kubernetes, "Object Names and IDs"). So a name never contains `/` and is exactly one segment of a key.
/// Cilium does not check this.
///
/// Cloning is cheap, because clones share the string.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(Arc<str>);

impl ObjectName {
    pub const MAX_BYTES: usize = 253;

    /// Validates the name of a Kubernetes object.
    ///
    /// # Errors
    /// [`InvalidName`] if `name` does not have the format described at [`ObjectName`].
    pub fn new(name: &str) -> Result<Self, InvalidName> {
        let is_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let is_valid = name.len() <= Self::MAX_BYTES
            && name.as_bytes().first().is_some_and(is_alphanumeric)
            && name.as_bytes().last().is_some_and(is_alphanumeric)
            && name
                .bytes()
                .all(|byte| is_alphanumeric(&byte) || matches!(byte, b'-' | b'.'));

        if is_valid {
            Ok(Self(name.into()))
        } else {
            Err(InvalidName(Excerpt::new(name)))
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ObjectName {
    type Err = InvalidName;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::new(name)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The error for a string that is not a valid Kubernetes object name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not an object name: up to 253 lower case letters, digits and inner '-' and '.'")]
pub struct InvalidName(pub Excerpt);

/// The name of a namespaced object, written `namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespacedName {
    pub namespace: ObjectName,
    pub name: ObjectName,
}

impl NamespacedName {
    /// Validates the namespace and name of a Kubernetes object.
    ///
    /// # Errors
    /// [`InvalidName`] if the namespace or the name is not a valid [`ObjectName`].
    pub fn new(namespace: &str, name: &str) -> Result<Self, InvalidName> {
        Ok(Self {
            namespace: ObjectName::new(namespace)?,
            name: ObjectName::new(name)?,
        })
    }
}

impl FromStr for NamespacedName {
    type Err = InvalidName;

    /// Parses `namespace/name`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (namespace, name) = text
            .split_once('/')
            .ok_or_else(|| InvalidName(Excerpt::new(text)))?;
        Self::new(namespace, name)
    }
}

impl fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_one_segment_of_a_key() {
        for name in ["a", "paris-w3", "node-1.eu.example", "0", &"x".repeat(253)] {
            assert_eq!(ObjectName::new(name).unwrap().to_string(), name);
        }
        for name in [
            "",
            ".",
            "..",
            "a/b",
            "/",
            "a/",
            "-a",
            "a.",
            "A",
            "a b",
            "a\n",
            "ä",
            &"x".repeat(254),
        ] {
            assert!(ObjectName::new(name).is_err(), "{name:?}");
        }
    }
}
