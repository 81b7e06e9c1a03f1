//! Landbridge versions, and the rule for version skew. `docs/versions.md` explains it to users.

use std::fmt;

/// A version of Landbridge, without its pre-release or build suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    /// Returns the version of this program.
    ///
    /// # Panics
    /// Never, because cargo accepts only semantic versions.
    pub fn current() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION")).expect("a crate has a semantic version")
    }

    /// Parses a semantic version such as `0.2.1` or `0.3.0-dev`. Returns `None` for any other text,
    /// such as the empty version of a cluster that runs Cilium.
    pub fn parse(text: &str) -> Option<Self> {
        let without_suffix = text.split(['-', '+']).next()?;
        let mut numbers = without_suffix.split('.').map(|number| number.parse().ok());

        let version = Self {
            major: numbers.next()??,
            minor: numbers.next()??,
            patch: numbers.next()??,
        };
        numbers.next().is_none().then_some(version)
    }

    /// Whether two programs with these versions may work together: their major versions are equal,
    /// and their minor versions differ by at most one.
    pub fn is_compatible_with(self, other: Self) -> bool {
        self.major == other.major && self.minor.abs_diff(other.minor) <= 1
    }

    /// Whether this version can connect to peers whose IDs or addresses are in use, which 0.1 cannot.
    pub fn can_translate(self) -> bool {
        (self.major, self.minor) >= (0, 2)
    }

    /// Whether this version accepts the connections through which peers offer their stores.
    pub fn accepts_tunnels(self) -> bool {
        (self.major, self.minor) >= (0, 2)
    }

    /// Whether this version knows border nodes and transit clusters.
    pub fn can_forward(self) -> bool {
        (self.major, self.minor) >= (0, 2)
    }

    /// Parses `text`, and returns the version if it is not compatible with this one.
    pub fn find_skew(self, text: &str) -> Option<Self> {
        Self::parse(text).filter(|other| !self.is_compatible_with(*other))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minor_versions_may_differ_by_one_in_either_direction() {
        for (one, other, is_compatible) in [
            ("0.1.0", "0.1.9", true),
            ("0.1.9", "0.2.0", true),
            ("0.9.0", "0.10.3", true),
            ("0.1.0", "0.2.0-dev", true),
            ("0.1.0+build.7", "0.2.0", true),
            ("0.1.9", "0.3.0", false),
            ("0.1.0", "0.3.0-rc.1", false),
            ("0.1.0", "1.1.0", false),
        ] {
            for (own, other) in [(one, other), (other, one)] {
                let skew = Version::parse(own).unwrap().find_skew(other);
                assert_eq!(skew.is_none(), is_compatible, "{own} and {other}");
            }
        }
    }

    #[test]
    fn only_three_numbers_are_a_version() {
        for text in [
            "",
            "1",
            "1.2",
            "1.2.3.4",
            "v1.2.3",
            "1.2.x",
            "1.99999999999.0",
        ] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
    }
}
