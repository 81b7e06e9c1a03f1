//! Answers requests from the store. Pure.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::request::{Selection, Target, check_write};
use super::store::{Resource, Store, name_of};
use super::watch::Watch;

const MERGE_PATCHES: [&str; 3] = [
    "application/apply-patch+yaml",
    "application/merge-patch+json",
    STRATEGIC_PATCH,
];
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";

#[derive(Debug)]
pub(super) enum Answer {
    Whole(StatusCode, Bytes),
    Watch(Watch),
}

/// A request with its complete body.
pub(super) struct Request<'a> {
    pub(super) method: &'a Method,
    pub(super) target: &'a Target,
    pub(super) query: &'a str,
    pub(super) content_type: &'a str,
    pub(super) body: &'a [u8],
}

/// A refusal, with its reason in the terms of Kubernetes.
struct Refusal(StatusCode, &'static str, String);

impl Answer {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Whole(status, _) => *status,
            Self::Watch(_) => StatusCode::OK,
        }
    }

    /// An answer with a `Status` object that describes an error.
    pub(super) fn error(status: StatusCode, reason: &str, message: &str) -> Self {
        Self::Whole(
            status,
            error_status(status.as_u16(), reason, message)
                .to_string()
                .into(),
        )
    }
}

/// The object that describes an error.
pub(super) fn error_status(code: u16, reason: &str, message: &str) -> Value {
    json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message, "reason": reason, "code": code,
    })
}

pub(super) fn answer(store: &mut Store, request: &Request<'_>) -> Answer {
    let found = if *request.method == Method::GET {
        read(store, request)
    } else {
        write(store, request)
    };
    found.unwrap_or_else(|Refusal(status, reason, message)| Answer::error(status, reason, &message))
}

fn read(store: &Store, request: &Request<'_>) -> Result<Answer, Refusal> {
    let target = request.target;
    let resource = find(store, target)?;
    let selection = Selection::parse(request.query).map_err(invalid)?;
    if let Some(name) = target.object() {
        let object = resource
            .objects
            .get(&name)
            .cloned()
            .ok_or_else(|| missing(target))?;
        return Ok(Answer::Whole(StatusCode::OK, object));
    }
    if selection.watch {
        let watch = Watch::new(resource, store.version, target, selection);
        return Ok(Answer::Watch(watch));
    }
    list(store.version, resource, target, &selection)
}

/// Unlike Kubernetes, later pages have the current objects. A watch from the version of the list tells what
/// has changed since.
fn list(
    current: u64,
    resource: &Resource,
    target: &Target,
    selection: &Selection,
) -> Result<Answer, Refusal> {
    let (version, last) = selection.page.clone().unwrap_or((current, String::new()));
    if resource.changes_since(version).is_none() {
        return Err(Refusal(
            StatusCode::GONE,
            "Expired",
            "the continue token is too old".to_owned(),
        ));
    }
    let mut rest = resource
        .objects
        .range(last.clone()..)
        .filter(|(name, object)| {
            **name != last && selection.includes(target.namespace.as_deref(), name, object)
        });
    let page: Vec<_> = rest
        .by_ref()
        .take(selection.limit.unwrap_or(usize::MAX))
        .collect();
    let token = match (rest.next(), page.last()) {
        (Some(_), Some((last, _))) => format!("{version} {last}"),
        _ => String::new(),
    };
    let metadata = json!({"resourceVersion": version.to_string(), "continue": token});
    let (api_version, kind) = (&resource.api_version, &resource.kind);
    let head = format!(
        r#"{{"kind":"{kind}List","apiVersion":"{api_version}","metadata":{metadata},"items":["#
    );
    let items: Vec<&[u8]> = page.iter().map(|(_, object)| object.as_ref()).collect();
    let body = [head.as_bytes(), &items.join(&b','), b"]}"].concat();
    Ok(Answer::Whole(StatusCode::OK, body.into()))
}

fn write(store: &mut Store, request: &Request<'_>) -> Result<Answer, Refusal> {
    let target = request.target;
    let (api_version, kind) = {
        let resource = find(store, target)?;
        (resource.api_version.clone(), resource.kind.clone())
    };
    check_write(request.query).map_err(invalid)?;
    let known = target
        .object()
        .and_then(|name| store.object(&target.resource, &name));
    if *request.method == Method::DELETE {
        let deleted = target
            .object()
            .and_then(|name| store.delete(&target.resource, &name));
        return deleted
            .map(|object| Answer::Whole(StatusCode::OK, object))
            .ok_or_else(|| missing(target));
    }

    let body: Value =
        serde_json::from_slice(request.body).map_err(|error| invalid(error.to_string()))?;
    let is_apply = request.content_type == MERGE_PATCHES[0];
    let (status, mut object) = match (request.method.as_str(), known) {
        ("POST", None) => (StatusCode::CREATED, body),
        ("PATCH", None) if is_apply => (StatusCode::CREATED, body),
        ("PUT" | "PATCH", None) => return Err(missing(target)),
        ("PUT", Some(_)) => (StatusCode::OK, body),
        ("PATCH", Some(known)) if MERGE_PATCHES.contains(&request.content_type) => {
            let mut object = parsed(&known);
            let mut patch = body;
            if request.content_type == STRATEGIC_PATCH {
                merge_conditions(&object["status"]["conditions"], &mut patch["status"]);
            }
            // A conflict is found below, by the version of the patch.
            merge(&mut object, patch);
            (StatusCode::OK, object)
        }
        (method, _) => {
            return Err(invalid(format!(
                "the simulation has no {method} with {}",
                request.content_type
            )));
        }
    };
    object["apiVersion"] = json!(api_version);
    object["kind"] = json!(kind);
    if let Some(namespace) = &target.namespace {
        object["metadata"]["namespace"] = json!(namespace);
    }
    let name = name_of(&object).ok_or_else(|| invalid("metadata.name is missing".to_owned()))?;
    if let Some(known) = store.object(&target.resource, &name) {
        let (sent, known) = (&object["metadata"]["resourceVersion"], parsed(&known));
        if status == StatusCode::CREATED {
            return Err(Refusal(
                StatusCode::CONFLICT,
                "AlreadyExists",
                format!("{name} already exists"),
            ));
        }
        if !sent.is_null() && *sent != known["metadata"]["resourceVersion"] {
            return Err(Refusal(
                StatusCode::CONFLICT,
                "Conflict",
                format!("{name} has been modified"),
            ));
        }
    }
    store
        .apply(object)
        .map(|stored| Answer::Whole(status, stored))
        .map_err(invalid)
}

fn find<'a>(store: &'a Store, target: &Target) -> Result<&'a Resource, Refusal> {
    let found = store.resource(&target.resource);
    found
        .filter(|resource| resource.api_version == target.api_version)
        .ok_or_else(|| {
            let message = "the server could not find the requested resource";
            Refusal(StatusCode::NOT_FOUND, "NotFound", message.to_owned())
        })
}

fn missing(target: &Target) -> Refusal {
    let name = target.object().unwrap_or_default();
    Refusal(
        StatusCode::NOT_FOUND,
        "NotFound",
        format!("{} {name:?} not found", target.resource),
    )
}

fn invalid(message: String) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, "BadRequest", message)
}

fn parsed(object: &[u8]) -> Value {
    serde_json::from_slice(object).expect("the store has valid JSON")
}

/// Adds the conditions of an object to those of a patch. Of all lists, only these are merged, by their type.
fn merge_conditions(known: &Value, patch: &mut Value) {
    let Some(patched) = patch.get_mut("conditions").and_then(Value::as_array_mut) else {
        return;
    };
    let is_patched = |condition: &&Value| {
        patched
            .iter()
            .any(|other| other["type"] == condition["type"])
    };
    let kept: Vec<_> = known
        .as_array()
        .into_iter()
        .flatten()
        .filter(|known| !is_patched(known))
        .cloned()
        .collect();
    patched.retain(|condition| condition["$patch"] != "delete");
    patched.extend(kept);
}

/// Merges a patch into an object (RFC 7386).
fn merge(object: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *object = patch;
        return;
    };
    if !object.is_object() {
        *object = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            object.as_object_mut().map(|fields| fields.remove(&key));
        } else {
            merge(&mut object[key], value);
        }
    }
}
