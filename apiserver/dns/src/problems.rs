//! The problems of a zone, of which `status` shows only a few.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::ObjectName;

const MAX_SHOWN: usize = 20;

/// Sentences for `status`, by the namespace that they concern.
#[derive(Debug, Default)]
pub struct Problems(BTreeMap<ObjectName, Vec<String>>);

impl Problems {
    pub(crate) fn push(&mut self, namespace: &ObjectName, text: String) {
        self.0.entry(namespace.clone()).or_default().push(text);
    }

    /// Returns distinct problems of each namespace in turn, so that one namespace cannot hide the
    /// problems of another namespace.
    pub(crate) fn summary(&self) -> Vec<String> {
        let mut ranked: Vec<_> = self
            .0
            .values()
            .flat_map(|texts| texts.iter().enumerate())
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);

        let mut seen = BTreeSet::new();
        ranked.retain(|(_, text)| seen.insert(*text));

        let mut shown: Vec<_> = ranked
            .iter()
            .take(MAX_SHOWN)
            .map(|(_, text)| (*text).clone())
            .collect();
        if ranked.len() > shown.len() {
            shown.push(format!(
                "DNS names have {} more problems",
                ranked.len() - shown.len()
            ));
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_hide_the_problems_of_another() {
        let mut problems = Problems::default();
        for number in 0..100 {
            problems.push(&"evil".parse().unwrap(), format!("noise {number}"));
        }
        problems.push(&"shop".parse().unwrap(), "outage".to_owned());

        let summary = problems.summary();

        assert_eq!(summary[1], "outage");
        assert_eq!(summary[MAX_SHOWN], "DNS names have 81 more problems");
    }
}
