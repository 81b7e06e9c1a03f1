//! What the mesh tells the proxy about services and their clients.

use super::fixture::*;
use crate::BalancedServices;

#[test]
fn the_proxy_learns_the_namespaces_of_pods_without_routes_or_gateways() {
    let mut mesh = mesh_with_nodes([
        identity_record("a", 0, &[("app", "web")]),
        pod("shop/web", identity("a", 0)),
    ]);
    mesh.set_endpoints([(ip("10.1.1.10"), endpoint("shop/web", 1))].into());
    let maps = mesh.desired();

    let services = mesh.balanced_services(&maps, &BalancedServices::default());

    assert!(services.frontends.is_empty() && services.gateways.is_empty());
    assert_eq!(services.pod_namespaces[&ip("10.1.1.10")].as_str(), "shop");
}
