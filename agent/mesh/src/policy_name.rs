//! Maps the names of store records back to the names of Kubernetes policy objects.
//!
//! The apiserver publishes a separate record for each rule of a policy.

use std::fmt;

use landbridge_kvstore_schema::NamespacedName;

/// Identifies a Kubernetes network policy object and one rule within it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    /// Kind of the Kubernetes object.
    pub kind: &'static str,
    /// The namespace of the policy, or `None` for a cluster-wide policy.
    pub namespace: Option<String>,
    pub name: String,
    /// The number of the rule within its policy, counted from 1.
    pub rule: u32,
}

impl PolicyName {
    /// Derives the policy name and the rule number from the name of a store record.
    ///
    /// A suffix on the record's namespace tells where the rule comes from. `.kubernetes` stands for
    /// a Kubernetes `NetworkPolicy`. `.rule-<n>`, used from the second rule on, and `.spec-<n>`
    /// give the number of a rule in a Cilium policy. `.tiered` stands for a `ClusterNetworkPolicy`.
    pub fn of_record(record: &NamespacedName) -> Self {
        let (namespace, suffix) = match record.namespace.as_str().split_once('.') {
            Some((namespace, suffix)) => (namespace, suffix),
            None => (record.namespace.as_str(), ""),
        };
        let number = suffix
            .rsplit_once('-')
            .and_then(|(_, number)| number.parse().ok());

        // The suffix decides, because a tenant's namespace can have the name `clusterwide`, which
        // the records of cluster-wide policies have in place of a namespace.
        let (kind, namespace) = match suffix {
            "tiered" => ("ClusterNetworkPolicy", None),
            _ if suffix.starts_with("spec-") => ("CiliumClusterwideNetworkPolicy", None),
            "kubernetes" => ("NetworkPolicy", Some(namespace)),
            _ => ("CiliumNetworkPolicy", Some(namespace)),
        };
        Self {
            kind,
            namespace: namespace.map(str::to_owned),
            name: record.name.to_string(),
            rule: number.unwrap_or(1),
        }
    }
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            namespace,
            name,
            rule,
        } = self;
        write!(f, "{kind} ")?;
        if let Some(namespace) = namespace {
            write!(f, "{namespace}/")?;
        }
        write!(f, "{name}")?;
        if *rule > 1 {
            write!(f, " (rule {rule})")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_the_names_of_their_policies() {
        for (namespace, expected) in [
            ("shop", "CiliumNetworkPolicy shop/web"),
            ("shop.rule-2", "CiliumNetworkPolicy shop/web (rule 2)"),
            ("shop.kubernetes", "NetworkPolicy shop/web"),
            ("clusterwide.spec-1", "CiliumClusterwideNetworkPolicy web"),
            (
                "clusterwide.spec-3",
                "CiliumClusterwideNetworkPolicy web (rule 3)",
            ),
            ("clusterwide.tiered", "ClusterNetworkPolicy web"),
            ("clusterwide", "CiliumNetworkPolicy clusterwide/web"),
            (
                "clusterwide.rule-2",
                "CiliumNetworkPolicy clusterwide/web (rule 2)",
            ),
            ("clusterwide.kubernetes", "NetworkPolicy clusterwide/web"),
        ] {
            let record = NamespacedName::new(namespace, "web").unwrap();
            assert_eq!(PolicyName::of_record(&record).to_string(), expected);
        }
    }
}
