//! The path and the parameters of a request. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

/// Parameters of writes. The simulation accepts and ignores them.
const WRITE_PARAMETERS: [&str; 4] = ["dryRun", "fieldManager", "fieldValidation", "force"];

/// The resource or object that a path names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) api_version: String,
    /// Such as `networkpolicies.networking.k8s.io`.
    pub(super) resource: String,
    pub(super) namespace: Option<String>,
    /// `None` for the whole resource.
    pub(super) name: Option<String>,
}

/// Which objects of a resource a client wants, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) watch: bool,
    pub(super) timeout: Option<Duration>,
    pub(super) bookmarks: bool,
    pub(super) send_initial_events: bool,
    /// 0 for any version.
    pub(super) version: u64,
    pub(super) limit: Option<usize>,
    /// Version of the list, and name of the last object of the previous page.
    pub(super) page: Option<(u64, String)>,
    /// Value of `metadata.name`.
    pub(super) name: Option<String>,
    /// Required labels.
    pub(super) labels: BTreeMap<String, String>,
}

impl Target {
    /// Returns `None` if the path names no resource.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let (api_version, group, rest) = match *parts.as_slice() {
            ["api", version, ref rest @ ..] => (version.to_owned(), None, rest),
            ["apis", group, version, ref rest @ ..] => {
                (format!("{group}/{version}"), Some(group), rest)
            }
            _ => return None,
        };
        // Writes of `status` are writes of the object.
        let (namespace, plural, name) = match *rest {
            ["namespaces", name] | ["namespaces", name, "status"] => {
                (None, "namespaces", Some(name))
            }
            ["namespaces", namespace, plural] => (Some(namespace), plural, None),
            ["namespaces", namespace, plural, name]
            | ["namespaces", namespace, plural, name, "status"] => {
                (Some(namespace), plural, Some(name))
            }
            [plural] => (None, plural, None),
            [plural, name] | [plural, name, "status"] => (None, plural, Some(name)),
            _ => return None,
        };
        let resource = group.map_or_else(|| plural.to_owned(), |group| format!("{plural}.{group}"));
        let owned = |part: Option<&str>| part.map(str::to_owned);
        Some(Self {
            api_version,
            resource,
            namespace: owned(namespace),
            name: owned(name),
        })
    }

    /// Returns the name of the object, such as `shop/web-1`.
    pub(super) fn object(&self) -> Option<String> {
        let name = self.name.clone()?;
        Some(
            self.namespace
                .as_ref()
                .map_or_else(|| name.clone(), |namespace| format!("{namespace}/{name}")),
        )
    }
}

impl Selection {
    /// # Errors
    /// The first parameter that is unknown, invalid, or not allowed with the others.
    pub(super) fn parse(query: &str) -> Result<Self, String> {
        let mut selection = Self::default();
        let mut matches_newer = false;
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let invalid = |_| format!("invalid {name}: {value:?}");
            match &*name {
                "watch" => selection.watch = is_true(&value),
                "timeoutSeconds" => {
                    selection.timeout = Some(Duration::from_secs(value.parse().map_err(invalid)?));
                }
                "allowWatchBookmarks" => selection.bookmarks = is_true(&value),
                "sendInitialEvents" => selection.send_initial_events = is_true(&value),
                "continue" | "resourceVersion" if value.is_empty() => {}
                "resourceVersion" => selection.version = value.parse().map_err(invalid)?,
                "resourceVersionMatch" if value == "NotOlderThan" => matches_newer = true,
                "limit" => selection.limit = Some(value.parse().map_err(invalid)?),
                "continue" => {
                    let (version, last) = value.split_once(' ').unwrap_or_default();
                    selection.page = Some((version.parse().map_err(invalid)?, last.to_owned()));
                }
                "fieldSelector" => {
                    let field = value.strip_prefix("metadata.name=");
                    let field = field.ok_or_else(|| format!("unknown field selector {value:?}"))?;
                    selection.name = Some(field.trim_start_matches('=').to_owned());
                }
                "labelSelector" => {
                    for label in value.split(',') {
                        let pair = label.split_once('=');
                        let (key, value) =
                            pair.ok_or_else(|| format!("unknown label selector {label:?}"))?;
                        selection
                            .labels
                            .insert(key.to_owned(), value.trim_start_matches('=').to_owned());
                    }
                }
                _ => return Err(format!("unknown parameter {name}={value}")),
            }
        }
        if selection.send_initial_events && !(selection.watch && matches_newer) {
            return Err(
                "sendInitialEvents needs watch and resourceVersionMatch=NotOlderThan".to_owned(),
            );
        }
        Ok(selection)
    }

    /// Returns whether the client wants this object. `name` is such as `shop/web-1`.
    pub(super) fn includes(&self, namespace: Option<&str>, name: &str, object: &[u8]) -> bool {
        let (found_namespace, short_name) = name.split_once('/').unwrap_or(("", name));
        if namespace.is_some_and(|wanted| wanted != found_namespace)
            || self
                .name
                .as_ref()
                .is_some_and(|wanted| wanted != short_name)
        {
            return false;
        }
        if self.labels.is_empty() {
            return true;
        }
        let object: Value = serde_json::from_slice(object).unwrap_or_default();
        let labels = &object["metadata"]["labels"];
        self.labels
            .iter()
            .all(|(key, value)| labels[key] == value.as_str())
    }
}

/// Checks the parameters of a write.
///
/// # Errors
/// The first unknown parameter.
pub(super) fn check_write(query: &str) -> Result<(), String> {
    match form_urlencoded::parse(query.as_bytes())
        .find(|(name, _)| !WRITE_PARAMETERS.contains(&&**name))
    {
        Some((name, value)) => Err(format!("unknown parameter {name}={value}")),
        None => Ok(()),
    }
}

fn is_true(value: &str) -> bool {
    matches!(value, "true" | "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_resources_and_objects() {
        let parsed = |path| {
            let target = Target::parse(path)?;
            Some((
                target.api_version.clone(),
                target.resource.clone(),
                target.object(),
            ))
        };
        let expected = |version: &str, resource: &str, object: Option<&str>| {
            Some((
                version.to_owned(),
                resource.to_owned(),
                object.map(str::to_owned),
            ))
        };
        assert_eq!(parsed("/api/v1/pods"), expected("v1", "pods", None));
        assert_eq!(
            parsed("/api/v1/namespaces/shop"),
            expected("v1", "namespaces", Some("shop"))
        );
        assert_eq!(
            parsed("/api/v1/namespaces/shop/pods"),
            expected("v1", "pods", None)
        );
        assert_eq!(
            parsed("/api/v1/nodes/a1/status"),
            expected("v1", "nodes", Some("a1"))
        );
        let policies = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/deny";
        let resource = "networkpolicies.networking.k8s.io";
        assert_eq!(
            parsed(policies),
            expected("networking.k8s.io/v1", resource, Some("shop/deny"))
        );
        assert_eq!(parsed("/version"), None);
    }

    #[test]
    fn unknown_parameters_are_errors() {
        let selection = Selection::parse("limit=500&labelSelector=app%3Dweb,tier%3Da").unwrap();
        assert_eq!(selection.limit, Some(500));
        assert_eq!(selection.labels["tier"], "a");
        assert_eq!(
            Selection::parse("limits=500").unwrap_err(),
            "unknown parameter limits=500"
        );
        assert!(
            Selection::parse("watch=true&sendInitialEvents=true")
                .unwrap_err()
                .contains("NotOlderThan")
        );
        assert!(check_write("fieldManager=landbridge&force=true").is_ok());
        assert!(check_write("watch=true").is_err());
    }
}
