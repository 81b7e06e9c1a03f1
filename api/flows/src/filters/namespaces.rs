//! Applies `--namespace` and its variants to the names of pods and services.

use landbridge_api::hubble::flow::FlowFilter;

use super::flags::Outcome;

/// The namespaces selected with `--namespace`, `--from-namespace` or `--to-namespace`. An empty
/// name matches all namespaces.
#[derive(Clone, Debug, Default)]
pub(super) struct Namespaces(pub(super) Vec<String>);

impl Namespaces {
    /// Restricts a filter to flows whose source is in one of these namespaces.
    pub(super) fn limit_source(&self, filter: &mut FlowFilter) -> Outcome {
        self.limit(&mut filter.source_pod, &mut filter.source_service)
    }

    pub(super) fn limit_destination(&self, filter: &mut FlowFilter) -> Outcome {
        self.limit(&mut filter.destination_pod, &mut filter.destination_service)
    }

    fn limit(&self, pods: &mut Vec<String>, services: &mut Vec<String>) -> Outcome {
        if self.0.is_empty() {
            return Ok(());
        }
        if pods.is_empty() && services.is_empty() {
            // Select all pods of the namespaces: an empty name is a prefix of every pod name.
            pods.push(String::new());
        }
        self.qualify_all([pods, services])
    }

    /// Prefixes the source and destination pod and service names in a filter with these namespaces.
    pub(super) fn qualify_names(&self, filter: &mut FlowFilter) -> Outcome {
        self.qualify_all([&mut filter.source_pod, &mut filter.source_service])?;
        self.qualify_all([&mut filter.destination_pod, &mut filter.destination_service])
    }

    fn qualify_all(&self, lists: [&mut Vec<String>; 2]) -> Outcome {
        for names in lists {
            *names = names
                .iter()
                .map(|name| self.qualify(name))
                .collect::<Result<Vec<_>, _>>()?
                .concat();
        }
        Ok(())
    }

    /// Prefixes an unqualified name with each namespace. A name that already has a namespace is
    /// kept, or is an error if that namespace is not among the selected namespaces.
    fn qualify(&self, name: &str) -> Result<Vec<String>, String> {
        let name = name.strip_prefix('/').unwrap_or(name);
        match name.rsplit('/').nth(1) {
            None => Ok(self
                .0
                .iter()
                .map(|namespace| format!("{namespace}/{name}"))
                .collect()),
            Some(given_namespace)
                if self
                    .0
                    .iter()
                    .any(|namespace| namespace.is_empty() || namespace == given_namespace) =>
            {
                Ok(vec![name.to_owned()])
            }
            Some(_) => Err(format!(
                "{name} is not in the namespace {}: remove one of the filters, or use --from-namespace or \
                 --to-namespace for the other side",
                self.0.join(" or ")
            )),
        }
    }
}
