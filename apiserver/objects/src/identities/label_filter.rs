//! Decides which labels define the identity of a pod, in the same way as Cilium.
//!
//! Ignoring irrelevant labels lets all pods of a workload share one identity. A pattern is a
//! regular expression that matches the start of a label key. A pattern with the prefix `!` excludes
//! the labels that it matches (Cilium, "Limiting Identity-Relevant Labels").

use regex::{Regex, RegexSet, RegexSetBuilder};

/// The source prefix of labels that come from Kubernetes, as in `k8s:app=web`.
pub(super) const SOURCE: &str = "k8s";
/// Source of labels that pods never have, such as `reserved:host`. Patterns with this source are
/// accepted because Cilium's `labels` setting often contains them.
const RESERVED: &str = "reserved";

/// The built-in patterns that decide which labels are part of a pod's identity. They always apply,
/// in addition to the configured patterns.
///
/// The patterns that start with `!` exclude labels that Kubernetes adds itself. The values of these
/// labels differ between the pods of a workload, between zones, or between the runs of a job.
const DEFAULT: [&str; 20] = [
    r"app\.kubernetes\.io",
    r"io\.kubernetes\.pod\.namespace",
    r"io\.cilium\.k8s\.namespace\.labels",
    r"io\.cilium\.k8s\.policy\.cluster",
    r"io\.cilium\.k8s\.policy\.serviceaccount",
    r"!io\.kubernetes",
    r"!kubernetes\.io",
    r"!k8s\.io",
    r"!.*beta\.kubernetes\.io",
    r"!topology\.kubernetes\.io",
    r"!statefulset\.kubernetes\.io/pod-name",
    r"!apps\.kubernetes\.io/pod-index",
    r"!batch\.kubernetes\.io/job-completion-index",
    r"!batch\.kubernetes\.io/controller-uid",
    "!controller-uid",
    "!controller-revision-hash",
    "!pod-template-generation",
    "!pod-template-hash",
    "!annotation.*",
    "!etcd_node",
];

/// Selects identity-relevant labels with Cilium 1.20's default patterns and the configured patterns.
#[derive(Clone, Debug)]
pub struct LabelFilter {
    patterns: Vec<Pattern>,
    /// All label patterns compiled into one set, so that a single search finds every match for a key.
    set: RegexSet,
    /// Whether the patterns are an allowlist, so that labels that match no pattern are left out of
    /// a pod's identity.
    is_inclusive: bool,
}

#[derive(Clone, Debug)]
struct Pattern {
    excludes: bool,
    /// The regular expression that matches the start of a label key.
    key: Regex,
}

impl PartialEq for LabelFilter {
    fn eq(&self, other: &Self) -> bool {
        self.patterns == other.patterns && self.is_inclusive == other.is_inclusive
    }
}

impl Eq for LabelFilter {}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.excludes == other.excludes && self.key.as_str() == other.key.as_str()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid pattern {pattern:?}: {reason}")]
pub struct InvalidPattern {
    pub pattern: String,
    pub reason: String,
}

impl Default for LabelFilter {
    fn default() -> Self {
        Self::new([]).expect("the default patterns are valid")
    }
}

impl LabelFilter {
    /// Creates a filter from the default patterns plus `patterns`, which use the syntax of Cilium's
    /// `labels` setting: `["app", "k8s:!job-name"]`.
    ///
    /// If any of `patterns` does not start with `!`, labels that match no pattern are excluded.
    ///
    /// # Errors
    /// [`InvalidPattern`] for the first invalid pattern.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Self, InvalidPattern> {
        let mut all_patterns = DEFAULT
            .into_iter()
            .map(Pattern::parse)
            .collect::<Result<Vec<_>, _>>()?;
        let mut is_inclusive = false;
        for text in patterns.into_iter().filter(|text| !text.is_empty()) {
            let (source, key) = text.split_once(':').unwrap_or((SOURCE, text));
            if !matches!(source, SOURCE | RESERVED) {
                let reason =
                    format!("unknown source {source:?}, use {SOURCE}:KEY or {SOURCE}:!KEY");
                return Err(InvalidPattern {
                    pattern: text.to_owned(),
                    reason,
                });
            }

            let pattern = Pattern::parse(key)?;
            is_inclusive |= !pattern.excludes;
            // Pods never have reserved labels, so only patterns for Kubernetes labels are kept.
            if source == SOURCE {
                all_patterns.push(pattern);
            }
        }

        let keys = || all_patterns.iter().map(|pattern| pattern.key.as_str());
        // Lift the size limit for the regex set: each pattern has already passed the default limit.
        let set = RegexSetBuilder::new(keys())
            .size_limit(usize::MAX)
            .build()
            .map_err(|error| InvalidPattern {
                pattern: keys().skip(DEFAULT.len()).collect::<Vec<_>>().join(" "),
                reason: error.to_string(),
            })?;

        Ok(Self {
            patterns: all_patterns,
            set,
            is_inclusive,
        })
    }

    /// Whether a label with this key is part of the identity.
    ///
    /// If patterns contradict each other, the longest match that includes the label must be longer than the
    /// shortest match that excludes it.
    pub fn is_relevant(&self, key: &str) -> bool {
        // Track how many bytes of the key the patterns match. A length of 0 means no match.
        let mut longest_inclusion = 0;
        let mut shortest_exclusion = 0;
        for index in self.set.matches(key) {
            let pattern = &self.patterns[index];
            let Some(key_match) = pattern.key.find(key) else {
                continue;
            };
            if !pattern.excludes {
                longest_inclusion = longest_inclusion.max(key_match.end());
            } else if shortest_exclusion == 0 || key_match.end() < shortest_exclusion {
                shortest_exclusion = key_match.end();
            }
        }

        longest_inclusion > shortest_exclusion || (shortest_exclusion == 0 && !self.is_inclusive)
    }
}

impl Pattern {
    fn parse(text: &str) -> Result<Self, InvalidPattern> {
        let key = text.strip_prefix('!');
        let excludes = key.is_some();
        let key = key.unwrap_or(text);
        let invalid = |reason: String| InvalidPattern {
            pattern: text.to_owned(),
            reason,
        };
        if key.is_empty() {
            return Err(invalid("it has no key".to_owned()));
        }

        // Validate the pattern before wrapping it in `^(?:…)`, because the added parentheses would
        // make an invalid pattern such as `a)(b` valid.
        let parsed = Regex::new(key).and_then(|_| Regex::new(&format!("^(?:{key})")));
        // Report only the last line of a regex error, which gives the reason.
        let reason = |error: regex::Error| {
            error
                .to_string()
                .lines()
                .last()
                .unwrap_or_default()
                .to_owned()
        };
        Ok(Self {
            excludes,
            key: parsed.map_err(|error| invalid(reason(error)))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relevant<'a>(patterns: &str, keys: &[&'a str]) -> Vec<&'a str> {
        let filter = LabelFilter::new(patterns.split(' ')).unwrap();
        keys.iter()
            .copied()
            .filter(|key| filter.is_relevant(key))
            .collect()
    }

    const KEYS: [&str; 8] = [
        "app",
        "app-production",
        "app.kubernetes.io/name",
        "kind",
        "kind-of",
        "job-name",
        "io.cilium.k8s.namespace.labels.team",
        "io.cilium.k8s.policy.serviceaccount",
    ];

    #[test]
    fn labels_that_kubernetes_adds_are_excluded() {
        assert_eq!(relevant("", &KEYS), KEYS);
        let added = [
            "topology.kubernetes.io/zone",
            "topology.kubernetes.io/region",
            "failure-domain.beta.kubernetes.io/zone",
            "controller-uid",
            "batch.kubernetes.io/controller-uid",
            "batch.kubernetes.io/job-completion-index",
            "pod-template-hash",
            "controller-revision-hash",
            "statefulset.kubernetes.io/pod-name",
            "apps.kubernetes.io/pod-index",
            "kubernetes.io/arch",
            "io.kubernetes.container.name",
        ];
        assert_eq!(relevant("", &added), [""; 0]);
    }

    /// The examples of Cilium's documentation.
    #[test]
    fn patterns_have_the_same_effect_as_in_cilium() {
        assert_eq!(
            relevant(r"io\.kubernetes\.pod\.namespace k8s:app kind$", &KEYS),
            [
                "app",
                "app-production",
                "app.kubernetes.io/name",
                "kind",
                "io.cilium.k8s.namespace.labels.team",
                "io.cilium.k8s.policy.serviceaccount"
            ]
        );
        assert_eq!(relevant("!kind k8s:!job-name", &KEYS).len(), KEYS.len() - 3);
        // The longer match wins.
        assert_eq!(relevant("!kind kind-of", &["kind", "kind-of"]), ["kind-of"]);
        assert_eq!(
            relevant(r"!io\.cilium\.k8s\.namespace\.labels\.team", &KEYS).len(),
            KEYS.len() - 1
        );
        assert_eq!(relevant("reserved:.*", &KEYS).len(), 3);
    }

    #[test]
    fn invalid_patterns_are_errors() {
        for (pattern, expected) in [
            ("!", r#"invalid pattern "!": it has no key"#),
            ("app(", r#"invalid pattern "app(": error: unclosed group"#),
            ("a)(b", r#"invalid pattern "a)(b": error: unopened group"#),
            (
                "!k8s:app",
                r#"invalid pattern "!k8s:app": unknown source "!k8s", use k8s:KEY or k8s:!KEY"#,
            ),
        ] {
            assert_eq!(
                LabelFilter::new([pattern]).unwrap_err().to_string(),
                expected
            );
        }
    }
}
