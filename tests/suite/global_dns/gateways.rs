//! A Gateway in both clusters, as `docs/global-dns.md` sets it up, with real clients.

mod full {
    use std::fs;

    use serde_json::json;

    use super::super::*;

    const ACME_SERVER: &str = "172.30.1.254";
    const GUIDE: &str = include_str!("../../../docs/global-dns.md");

    /// Returns the guide's Gateway or route, with the lab's name.
    fn from_guide(kind: &str) -> Value {
        let first_lines = format!("apiVersion: gateway.networking.k8s.io/v1\nkind: {kind}\n");
        let rest = &GUIDE[GUIDE.find(&first_lines).unwrap()..];
        let (manifest, _) = rest.split_once("```").unwrap();

        let manifest = manifest.split("---").next().unwrap();
        serde_saphyr::from_str(&manifest.replace("mesh.example.com", "mesh.example")).unwrap()
    }

    fn gateway(address: IpAddr, annotations: &Value) -> Value {
        let mut gateway = from_guide("Gateway");
        gateway["spec"]["addresses"] = json!([{"value": address}]);
        gateway["spec"]["infrastructure"] = json!({"annotations": annotations});
        gateway
    }

    impl Scene<WithZone> {
        fn start_with_gateway(stem: &str) -> Option<Self> {
            let scene = Self::start_with_zone(stem, &[Requirement::Acme])?;

            scene.apply_at_both("gateway.yaml", |address| gateway(address, &json!({})));
            scene.apply_at_both("route.yaml", |_| from_guide("HTTPRoute"));
            scene.expect_answers(&NAME_SERVERS, &SITE_ADDRESSES);
            Some(scene)
        }

        /// Repeats a request from the router to a cluster, until the response contains `text`.
        #[track_caller]
        fn expect_response(&self, address: IpAddr, arguments: &str, text: &str) {
            let targets = format!("--resolve {NAME}:80:{address} --resolve {NAME}:443:{address}");
            let command = format!(
                "curl --silent --show-error --include --max-time 5 --noproxy '*' {targets} {arguments} 2>&1 || true"
            );

            wait_until(&format!("{text:?} from {command}"), || {
                let output = self.shell("wan", &command);
                output.contains(text).then_some(()).ok_or(output)
            });
        }

        /// Routes the challenges at both Gateways to the pod `web-a1`.
        fn route_challenges(&self) {
            let solver = json!({
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": "solver", "namespace": "shop", "annotations": {"service.cilium.io/global": "true"}},
                "spec": {"ports": [{"name": "http", "port": 8089}]},
            });
            let slice = json!({
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": "solver", "namespace": "shop", "labels": {"kubernetes.io/service-name": "solver"}},
                "addressType": "IPv4",
                "ports": [{"name": "http", "port": 8089}],
                "endpoints": [{"addresses": [self.pod("web-a1").address()], "nodeName": "a1"}],
            });
            let mut route = from_guide("HTTPRoute");
            route["metadata"]["name"] = "solver".into();
            route["spec"]["rules"] = json!([{
                "matches": [{"path": {"value": "/.well-known/acme-challenge/"}}],
                "backendRefs": [{"name": "solver", "port": 8089}],
            }]);

            self.apply_at_both("solver.yaml", |_| solver.clone());
            self.apply_at_both("solver-route.yaml", |_| route.clone());
            self.mesh
                .a
                .apply("solver-slice.yaml", &slice.to_string())
                .unwrap();
        }
    }

    #[test]
    fn an_acme_client_gets_a_certificate_that_both_gateways_serve() {
        let Some(scene) = Scene::start_with_gateway("acme") else {
            return;
        };
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        let path = folder.display();

        let _pebble = pebble::start(&scene.host("wan"), ACME_SERVER, SERVER_A, folder);
        scene.route_challenges();

        // The challenge arrives at cluster b, although the ACME client runs in cluster a.
        scene.apply_at_both("gateway.yaml", |address| {
            gateway(address, &json!({"landbridge.io/order": "b"}))
        });
        scene.expect_answers(&NAME_SERVERS, &[IN_B]);

        let lego = format!(
            "LEGO_CA_CERTIFICATES={path}/acme.crt NO_PROXY='*' lego --server https://{ACME_SERVER}:14000/dir --path {path} \
             --email admin@example.com --accept-tos --key-type rsa2048 --domains {NAME} --http --http.port :8089 run"
        );
        wait_until("a certificate", || {
            scene
                .host("web-a1")
                .shell(&lego)
                .map_err(|error| error.to_string())
        });

        // cert-manager writes the chain, and by default an RSA key in the format of PKCS #1.
        let read = |ending| {
            fs::read_to_string(folder.join(format!("certificates/{NAME}.{ending}"))).unwrap()
        };
        assert!(read("key").starts_with("-----BEGIN RSA PRIVATE KEY-----"));
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/tls",
            "metadata": {"name": "www", "namespace": "shop", "annotations": {"cert-manager.io/certificate-name": "www"}},
            "stringData": {"tls.crt": read("crt"), "tls.key": read("key")},
        });
        scene.apply_at_both("secret.yaml", |_| secret.clone());
        scene.apply_at_both("gateway.yaml", |address| {
            let mut gateway = gateway(address, &json!({}));
            let https = json!({"name": "https", "protocol": "HTTPS", "port": 443, "tls": {"certificateRefs": [{"name": "www"}]}});
            gateway["spec"]["listeners"].as_array_mut().unwrap().push(https);
            gateway
        });

        pebble::fetch_root(&scene.host("wan"), ACME_SERVER, folder);
        for address in SITE_ADDRESSES {
            scene.expect_response(
                address,
                &format!("--cacert {path}/root.crt https://{NAME}/"),
                "HTTP/2 200",
            );
        }
    }

    #[test]
    fn a_gateway_behind_a_proxy_logs_its_clients_and_lets_them_go_in_a_drain() {
        let Some(scene) = Scene::start_with_gateway("behind") else {
            return;
        };
        let annotations = json!({
            "landbridge.io/proxy-protocol": "true",
            "landbridge.io/trusted-hops": "1",
            "landbridge.io/trusted-proxies": "172.30.2.254",
            "landbridge.io/access-log": "true",
        });
        scene.apply_at_both("gateway.yaml", |address| gateway(address, &annotations));

        let request = format!(
            "--haproxy-protocol --header 'X-Forwarded-For: 203.0.113.7' 'http://{NAME}/cart?token=secret'"
        );
        scene.expect_response(IN_B, &request, "200 OK");
        scene.expect_response(IN_B, &format!("http://{NAME}/"), "reset by peer");

        // A pod reaches the Gateway without the load balancer, and so without the header.
        let from_pod = format!(
            "curl --silent --show-error --fail --max-time 5 --noproxy '*' --header 'Host: {NAME}' http://{IN_B}/"
        );
        let pod = scene.pod("client-b1").host();
        wait_until("a response to the pod", || pod.shell(&from_pod));

        let line = wait_until("the access log", || {
            let script = format!(
                "grep -rh 'access.*203.0.113.7' --include='*.log' {} || true",
                scene.mesh.lab.data().display()
            );
            let lines = scene.shell("wan", &script);
            lines.lines().next().map(str::to_owned)
        });
        println!("{line}");
        assert!(
            line.contains("path=\"/cart\"") && line.contains("status=200"),
            "{line}"
        );
        assert!(!line.contains("secret"), "{line}");

        scene.assert_exit(
            "drain b --wait --force",
            0,
            "from before the drain have expired",
        );
        scene.expect_response(IN_B, &request, "onnection: close");
    }
}
