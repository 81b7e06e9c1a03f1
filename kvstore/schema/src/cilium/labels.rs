//! Labels of security identities, and the text format of a set of labels.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::cluster::ClusterName;
use crate::excerpt::Excerpt;
use crate::rejection::Rejection;

/// Key of the label with the pod's cluster. Its source is `k8s` (Cilium `pkg/k8s/apis/cilium.io`).
pub const CLUSTER_LABEL: &str = "io.cilium.k8s.policy.cluster";
/// Key of the label with the pod's namespace (Cilium `pkg/k8s/apis/cilium.io`, `PodNamespaceLabel`).
pub const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";

/// Source of a label that was written without one (Cilium `pkg/labels`, `LabelSourceUnspec`).
const UNSPECIFIED: &str = "unspec";

/// The label sources that are meaningful only on the node that created the label (Cilium
/// `pkg/labels`).
const NODE_LOCAL_SOURCES: [&str; 5] = ["reserved", "cidr", "cidrgroup", "fqdn", "node"];

/// A label with its source: `k8s:app=cart`.
///
/// - The source has lower case letters, digits and `-`.
/// - The key is not empty and has no `=`.
/// - Key and value have no control characters and no `;`, which separates labels. The value can be empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label<'a> {
    source: &'a str,
    key: &'a str,
    value: &'a str,
}

impl<'a> Label<'a> {
    /// Creates a label from its source, key and value.
    ///
    /// # Errors
    /// [`InvalidLabel`] if the source or key is empty, or any part has a forbidden character.
    pub fn new(source: &'a str, key: &'a str, value: &'a str) -> Result<Self, InvalidLabel> {
        let is_source =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let is_plain = |text: &str| !text.contains(|c: char| c == ';' || c.is_control());

        let is_valid = !source.is_empty()
            && source.bytes().all(is_source)
            && !key.is_empty()
            && !key.contains('=')
            && is_plain(key)
            && is_plain(value);
        if !is_valid {
            return Err(InvalidLabel(Excerpt::new(&format!(
                "{source}:{key}={value}"
            ))));
        }
        Ok(Self { source, key, value })
    }

    /// Parses `source:key=value` like Cilium's `ParseLabel`.
    ///
    /// The source ends at the first `:` and defaults to `unspec`. The key ends at the first `=`, and
    /// the value defaults to empty. Cilium's short form `$key` is refused.
    ///
    /// # Errors
    /// [`InvalidLabel`] if the source or key is empty, or any part has a forbidden character.
    pub fn parse(text: &'a str) -> Result<Self, InvalidLabel> {
        if text.starts_with('$') {
            return Err(InvalidLabel(Excerpt::new(text)));
        }

        let (source, rest) = text.split_once(':').unwrap_or((UNSPECIFIED, text));
        let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
        Self::new(source, key, value).map_err(|_| InvalidLabel(Excerpt::new(text)))
    }

    /// Returns the label that marks a pod as belonging to `cluster`.
    pub fn cluster(cluster: &'a ClusterName) -> Self {
        Self {
            source: "k8s",
            key: CLUSTER_LABEL,
            value: cluster.as_str(),
        }
    }

    /// Returns the source of the label, which is `k8s` for labels from Kubernetes.
    pub const fn source(&self) -> &'a str {
        self.source
    }

    /// Returns the label key without its source prefix, such as `app` for `k8s:app=cart`.
    pub const fn key(&self) -> &'a str {
        self.key
    }

    pub const fn value(&self) -> &'a str {
        self.value
    }

    /// Whether the label's source, such as `cidr`, is local to a node. Such labels are never shared
    /// between clusters.
    pub(crate) fn is_node_local(&self) -> bool {
        NODE_LOCAL_SOURCES.contains(&self.source)
    }
}

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}={}", self.source, self.key, self.value)
    }
}

/// A string, or a combination of source, key and value, that is not a [`Label`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a label of the form source:key=value")]
pub struct InvalidLabel(pub Excerpt);

/// A set of labels with one label per key. Cheap to clone.
///
/// Its text is Cilium's `SortedList`: `source:key=value;` for each label, with a `;` after the last one, too.
/// Labels are sorted by key only, so that `app` comes before `app.kubernetes.io/name`. Only this text is in
/// memory, because a mesh can have millions of labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Labels(Arc<str>);

impl Labels {
    /// Adds a label, or replaces the one with the same key, whatever its source.
    pub fn insert(&mut self, label: Label<'_>) {
        *self = self.iter().chain([label]).collect();
    }

    /// The label with this key, whatever its source.
    pub fn get(&self, key: &str) -> Option<Label<'_>> {
        self.iter().find(|label| label.key == key)
    }

    /// Iterates over the labels in key order.
    pub fn iter(&self) -> impl Iterator<Item = Label<'_>> {
        self.0.split_terminator(';').filter_map(|text| {
            let (source, rest) = text.split_once(':')?;
            let (key, value) = rest.split_once('=')?;
            Some(Label { source, key, value })
        })
    }

    pub fn len(&self) -> usize {
        self.iter().count()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decodes the value of an identity record.
    pub(crate) fn decode(value: &[u8], max_bytes: usize) -> Result<Self, Rejection> {
        Rejection::check_size(value, max_bytes)?;
        let text = str::from_utf8(value).map_err(|_| Rejection::NotUtf8 {
            value: Excerpt::of_bytes(value),
        })?;
        text.parse().map_err(|error| match error {
            LabelsError::Unterminated(value) => Rejection::UnterminatedLabels { value },
            LabelsError::Invalid(InvalidLabel(value)) => Rejection::InvalidLabel { value },
            LabelsError::Duplicate(value) => Rejection::DuplicateLabel { value },
        })
    }
}

impl<'a> FromIterator<Label<'a>> for Labels {
    fn from_iter<I: IntoIterator<Item = Label<'a>>>(labels: I) -> Self {
        let sorted: BTreeMap<_, _> = labels.into_iter().map(|label| (label.key, label)).collect();
        let parts = sorted
            .values()
            .flat_map(|label| [label.source, ":", label.key, "=", label.value, ";"]);
        Self(parts.collect::<Vec<_>>().concat().into())
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Parses the text of [`Labels`]. Labels can be in any order, but the last `;` is required.
impl FromStr for Labels {
    type Err = LabelsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut labels = BTreeMap::new();
        for text in text.split_inclusive(';') {
            let text = text
                .strip_suffix(';')
                .ok_or_else(|| LabelsError::Unterminated(Excerpt::new(text)))?;
            let label = Label::parse(text)?;
            if labels.insert(label.key, label).is_some() {
                return Err(LabelsError::Duplicate(Excerpt::new(text)));
            }
        }
        Ok(labels.into_values().collect())
    }
}

/// Why a string is not a set of [`Labels`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelsError {
    /// The last label has no `;`, so the text may be truncated.
    #[error("label {0} does not end in ';'")]
    Unterminated(Excerpt),
    #[error(transparent)]
    Invalid(#[from] InvalidLabel),
    #[error("label {0} has the same key as an earlier label")]
    Duplicate(Excerpt),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label<'a>(source: &'a str, key: &'a str, value: &'a str) -> Label<'a> {
        Label::new(source, key, value).unwrap()
    }

    #[test]
    fn labels_are_sorted_by_key_only() {
        // Sorted by source, `any` would be first; by the whole text, `app.kubernetes.io/name=` would precede
        // `app=`.
        let labels = [
            label("k8s", "app.kubernetes.io/name", "cart"),
            label("any", "zone", "a"),
            label("k8s", "app", "cart"),
            label("k8s", "App", "cart"),
        ];
        let text = labels.into_iter().collect::<Labels>().to_string();
        assert_eq!(
            text,
            "k8s:App=cart;k8s:app=cart;k8s:app.kubernetes.io/name=cart;any:zone=a;"
        );
    }

    #[test]
    fn empty_values_keep_their_equals_sign() {
        assert_eq!(
            Labels::from_iter([label("k8s", "canary", "")]).to_string(),
            "k8s:canary=;"
        );
    }

    #[test]
    fn labels_are_parsed_like_in_cilium() {
        // Cilium pkg/labels, `ParseLabel`.
        assert_eq!(Label::parse("k8s:a=b"), Ok(label("k8s", "a", "b")));
        assert_eq!(Label::parse("a=b"), Ok(label("unspec", "a", "b")));
        assert_eq!(Label::parse("k8s:a"), Ok(label("k8s", "a", "")));
        assert_eq!(
            Label::parse("container:a:b=c=d:e"),
            Ok(label("container", "a:b", "c=d:e"))
        );
    }

    #[test]
    fn invalid_labels_are_refused() {
        for text in [
            "",
            "$host",
            ":a=b",
            "k8s:",
            "k8s:=b",
            "K8s:a=b",
            "a=b:c",
            "k8s:a=b\n",
            "k8s:a\0=b",
        ] {
            assert!(Label::parse(text).is_err(), "{text:?}");
        }
        assert!(Label::new("k8s", "a", "b;k8s:c=d").is_err());
        assert!(Label::new("k8s", "a=b", "c").is_err());
    }

    #[test]
    fn truncated_and_ambiguous_sets_are_refused() {
        assert!(matches!(
            "k8s:a=b;k8s:c=d".parse::<Labels>(),
            Err(LabelsError::Unterminated(_))
        ));
        assert!(matches!(
            "k8s:a=b;any:a=c;".parse::<Labels>(),
            Err(LabelsError::Duplicate(_))
        ));
        assert!(matches!(
            "k8s:a=b;;".parse::<Labels>(),
            Err(LabelsError::Invalid(_))
        ));
        assert_eq!(
            "k8s:b=1;k8s:a=2;".parse::<Labels>().unwrap().to_string(),
            "k8s:a=2;k8s:b=1;"
        );
    }
}
