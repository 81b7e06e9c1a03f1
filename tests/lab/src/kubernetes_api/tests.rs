use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};

use super::handler::{Answer, Request, answer};
use super::request::Target;
use super::store::Store;
use super::watch::{Step, Watch};

const MERGE_PATCH: &str = "application/merge-patch+json";

fn store_with_pods(names: &[&str]) -> Store {
    let mut store = Store::new();
    for name in names {
        store.apply(pod(name)).unwrap();
    }
    store
}

fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop", "name": name}})
}

fn send(store: &mut Store, method: &Method, uri: &str, body: &Value) -> Answer {
    let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
    let target = Target::parse(path).unwrap();
    let body = body.to_string();
    let request = Request {
        method,
        target: &target,
        query,
        content_type: MERGE_PATCH,
        body: body.as_bytes(),
    };
    answer(store, &request)
}

fn whole(answer: Answer) -> (u16, Value) {
    match answer {
        Answer::Whole(status, body) => (status.as_u16(), serde_json::from_slice(&body).unwrap()),
        Answer::Watch(watch) => panic!("{watch:?}"),
    }
}

fn get(store: &mut Store, uri: &str) -> (u16, Value) {
    whole(send(store, &Method::GET, uri, &Value::Null))
}

fn watch(store: &mut Store, parameters: &str) -> Watch {
    match send(
        store,
        &Method::GET,
        &format!("/api/v1/pods?watch=true&{parameters}"),
        &Value::Null,
    ) {
        Answer::Watch(watch) => watch,
        Answer::Whole(status, body) => panic!("{status}: {body:?}"),
    }
}

/// Returns the types of the next events, and the names of their objects.
fn events(watch: &mut Watch, store: &Store) -> Vec<String> {
    let Step::Send(chunk) = watch.next(store) else {
        return Vec::new();
    };
    let events = chunk.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let event: Value = serde_json::from_slice(line).unwrap();
        let name = event["object"]["metadata"]["name"]
            .as_str()
            .unwrap_or_default();
        format!("{} {name}", event["type"].as_str().unwrap())
    });
    events.collect()
}

#[test]
fn pages_have_every_object_once() {
    let mut store = store_with_pods(&["a", "b", "c"]);
    let (_, first) = get(&mut store, "/api/v1/pods?limit=2");
    assert_eq!(first["items"].as_array().unwrap().len(), 2);
    let token = first["metadata"]["continue"]
        .as_str()
        .unwrap()
        .replace(' ', "%20");
    let next = format!("/api/v1/pods?limit=2&continue={token}");
    let (_, second) = get(&mut store, &next);
    assert_eq!(second["items"][0]["metadata"]["name"], "c");
    assert_eq!(second["metadata"]["continue"], "");
    assert_eq!(
        first["metadata"]["resourceVersion"],
        second["metadata"]["resourceVersion"]
    );

    store.apply(pod("d")).unwrap();
    store.forget_history();
    assert_eq!(get(&mut store, &next).0, 410);
}

#[test]
fn a_streaming_list_ends_with_a_bookmark_and_goes_on_with_changes() {
    let mut store = store_with_pods(&["a", "b"]);
    let parameters = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&resourceVersion=0";
    let mut list = watch(&mut store, parameters);
    assert_eq!(
        events(&mut list, &store),
        ["ADDED a", "ADDED b", "BOOKMARK "]
    );
    assert!(matches!(list.next(&store), Step::Wait));
    store.apply(pod("a")).unwrap();
    store.delete("pods", "shop/b").unwrap();
    assert_eq!(events(&mut list, &store), ["MODIFIED a", "DELETED b"]);
    store.resource_mut("pods").unwrap().end_watches();
    assert!(matches!(list.next(&store), Step::End));
}

#[test]
fn a_watch_from_a_forgotten_version_gets_an_error_event() {
    let mut store = store_with_pods(&["a", "b"]);
    let mut resumed = watch(&mut store, "resourceVersion=2");
    assert_eq!(events(&mut resumed, &store), ["ADDED b"]);
    store.forget_history();
    let mut resumed = watch(&mut store, "resourceVersion=2");
    let Step::Send(event) = resumed.next(&store) else {
        panic!("no event")
    };
    let event: Value = serde_json::from_slice(&event).unwrap();
    assert_eq!(
        (&event["type"], &event["object"]["code"]),
        (&json!("ERROR"), &json!(410))
    );
    assert!(matches!(resumed.next(&store), Step::End));
}

#[test]
fn writes_merge_and_detect_conflicts() {
    let mut store = store_with_pods(&["a"]);
    let path = "/api/v1/namespaces/shop/pods/a?fieldManager=test";
    let patch = json!({"metadata": {"annotations": {"x": "1", "y": "2"}}});
    assert_eq!(whole(send(&mut store, &Method::PATCH, path, &patch)).0, 200);
    let patch = json!({"metadata": {"annotations": {"x": null}}});
    let (_, patched) = whole(send(&mut store, &Method::PATCH, path, &patch));
    assert_eq!(patched["metadata"]["annotations"], json!({"y": "2"}));

    let old = json!({"metadata": {"name": "a", "resourceVersion": "2"}});
    assert_eq!(whole(send(&mut store, &Method::PUT, path, &old)).0, 409);
    assert_eq!(
        whole(send(
            &mut store,
            &Method::POST,
            "/api/v1/namespaces/shop/pods",
            &pod("a")
        ))
        .0,
        409
    );
    assert_eq!(
        whole(send(&mut store, &Method::DELETE, path, &Value::Null)).0,
        200
    );
    assert_eq!(
        whole(send(&mut store, &Method::DELETE, path, &Value::Null)).0,
        404
    );
}

#[test]
fn a_definition_creates_its_resource() {
    let mut store = Store::new();
    let path = "/apis/cilium.io/v2/ciliumnetworkpolicies";
    assert_eq!(get(&mut store, path).0, 404);
    let spec = json!({
        "group": "cilium.io", "versions": [{"name": "v2"}],
        "names": {"plural": "ciliumnetworkpolicies", "kind": "CiliumNetworkPolicy"},
    });
    let name = "ciliumnetworkpolicies.cilium.io";
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": name}, "spec": spec,
    });
    store.apply(definition).unwrap();
    assert_eq!(get(&mut store, path).1["kind"], "CiliumNetworkPolicyList");
    let deleted: Option<Bytes> =
        store.delete("customresourcedefinitions.apiextensions.k8s.io", name);
    assert!(deleted.is_some());
    assert_eq!(get(&mut store, path).0, 404);
}
