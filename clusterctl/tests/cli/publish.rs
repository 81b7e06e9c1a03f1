//! `clusterctl services publish` with the Kubernetes API: it only needs the rights of the user.

use std::process::Command;

use landbridge_lab::SimulatedKubernetesApi;
use serde_json::json;

use crate::CLUSTERCTL;

#[test]
fn on_kubernetes_the_service_is_annotated() {
    let api = SimulatedKubernetesApi::start().unwrap();
    api.apply(json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "shop", "annotations": {"team": "shop"}},
        "spec": {"ports": [{"port": 80}]},
    }));
    let home = tempfile::tempdir().unwrap();
    let kubeconfig = home.path().join("kubeconfig");
    api.write_kubeconfig(&kubeconfig).unwrap();
    let run = |args: &[&str]| {
        let mut command = Command::new(CLUSTERCTL);
        command
            .arg("services")
            .args(args)
            .args(["--clusters", "simulation", "--kubeconfig"])
            .arg(&kubeconfig);
        let output = command.env("HOME", home.path()).output().unwrap();
        (
            output.status.code(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    let annotations =
        || api.object("services", "shop/web").unwrap()["metadata"]["annotations"].clone();

    let (code, text) = run(&["publish", "shop/web"]);
    assert!(
        code == Some(0) && text.contains("shop/web is global in cluster simulation"),
        "{text}"
    );
    assert!(
        text.contains("kubectl --context simulation -n shop annotate"),
        "{text}"
    );
    assert_eq!(
        annotations(),
        json!({"team": "shop", "service.cilium.io/global": "true"})
    );
    let (code, text) = run(&["unpublish", "shop/web"]);
    assert!(
        code == Some(0) && text.contains("Undo: clusterctl services publish shop/web"),
        "{text}"
    );
    assert_eq!(annotations()["service.cilium.io/global"], "false");
    let (code, text) = run(&["publish", "shop/nothing"]);
    assert!(
        code == Some(1) && text.contains("no service shop/nothing in simulation"),
        "{text}"
    );
    assert!(run(&["publish", "web"]).1.contains("use NAMESPACE/NAME"));
    assert_eq!(api.invalid_requests(), [""; 0]);
}
