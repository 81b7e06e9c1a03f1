//! Describes a Cilium cluster from its objects, and finds the settings that are incompatible with
//! Landbridge. This module does no I/O.
//!
//! Names and defaults are those of the Helm chart of Cilium 1.20.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use anyhow::{Context as _, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use kube::ResourceExt as _;
use landbridge_api::admin::{DescribeClusterResponse, GetStatusResponse, NodeStatus};
use landbridge_kvstore_schema::{ClusterName, IpPrefix, TunnelProtocol};
use landbridge_pki::{Certificate, CertificateError};
use serde_json::Value;

use crate::commands::install::from_cilium::setting;
use crate::commands::install::rollout::is_ready;

/// The Secret with the server certificate of Cilium's store.
pub(super) const STORE_CERTIFICATE: &str = "clustermesh-apiserver-server-cert";
const PEM_END: &str = "-----END CERTIFICATE-----\n";
/// The maximum number of store URLs if the store is exposed through a node port.
const MAX_NODE_URLS: usize = 5;

/// A value of a Cilium setting that prevents a connection with Landbridge.
struct UnsupportedSetting {
    key: &'static str,
    value: &'static str,
    /// A message that explains why the Cilium setting prevents a connection, and which Helm value
    /// to change.
    problem: &'static str,
}

const UNSUPPORTED: [UnsupportedSetting; 5] = [
    UnsupportedSetting {
        key: "cluster-id",
        value: "0",
        problem: "it has no cluster ID: set cluster.id",
    },
    UnsupportedSetting {
        key: "cluster-name",
        value: "default",
        problem: "it has no name: set cluster.name",
    },
    UnsupportedSetting {
        key: "enable-wireguard",
        value: "true",
        problem: "it uses Cilium's incompatible WireGuard encryption: set encryption.enabled=false",
    },
    UnsupportedSetting {
        key: "enable-ipsec",
        value: "true",
        problem: "it encrypts with IPsec: set encryption.enabled=false",
    },
    UnsupportedSetting {
        key: "identity-allocation-mode",
        value: "kvstore",
        problem: "it keeps identities in its own etcd: set identityAllocationMode=crd",
    },
];

/// A snapshot of the Kubernetes objects that describe a cluster's Cilium installation.
#[derive(Default)]
pub(super) struct Installation {
    /// The data of the `cilium-config` ConfigMap.
    pub(super) config: BTreeMap<String, String>,
    /// The data of the `kubeadm-config` ConfigMap.
    pub(super) kubeadm: BTreeMap<String, String>,
    /// The data of the `cilium-ca` Secret.
    pub(super) ca: BTreeMap<String, String>,
    /// The server certificate of Cilium's store, if it is in the [`STORE_CERTIFICATE`] Secret.
    pub(super) store_certificate: Option<String>,
    /// The `cilium-clustermesh` Secret, which contains the configuration files for connected
    /// clusters.
    pub(super) peer_files: Option<Secret>,
    pub(super) has_kvstoremesh: bool,
    /// Whether each connected cluster has its own user in Cilium's store.
    pub(super) has_users: bool,
    pub(super) service: Option<Service>,
    pub(super) nodes: Vec<Node>,
    /// The `CiliumInternalIP` addresses of the nodes. Cilium allocates them from the pod CIDRs, so
    /// they reveal whether the assumed pod CIDRs are wrong.
    pub(super) routers: Vec<IpAddr>,
}

/// The certificate and the private key of Cilium's CA, in PEM format.
pub(super) struct CaPem<'a> {
    pub(super) certificate: &'a str,
    pub(super) key: &'a str,
}

impl Installation {
    pub(super) fn name(&self) -> &str {
        self.setting("cluster-name").unwrap_or("default")
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &str> {
        let files = self
            .peer_files
            .iter()
            .flat_map(|secret| &secret.data)
            .flat_map(BTreeMap::keys);
        // The Secret has one configuration file per peer, named after that cluster. Skip the other
        // files, which hold certificates and keys.
        files
            .map(String::as_str)
            .filter(|name| ClusterName::new(name).is_ok())
    }

    /// Returns the field managers that own a peer's entry in the `cilium-clustermesh` Secret.
    pub(super) fn managers_of(&self, peer: &str) -> impl Iterator<Item = &str> {
        let entries = self.peer_files.iter().flat_map(Secret::managed_fields);
        let field = format!("f:{peer}");
        let owners = entries.filter(move |entry| {
            entry
                .fields_v1
                .iter()
                .any(|fields| fields.0["f:data"][&field].is_object())
        });
        owners.filter_map(|entry| entry.manager.as_deref())
    }

    /// Returns the certificate of the CA, and its key.
    pub(super) fn ca(&self) -> anyhow::Result<CaPem<'_>> {
        // Also accept `tls.crt` and `tls.key`, which is how cert-manager names the CA files.
        let pair = |name| {
            self.ca
                .get(&format!("{name}.crt"))
                .zip(self.ca.get(&format!("{name}.key")))
        };
        let (certificate, key) = ["ca", "tls"].into_iter().find_map(pair).context(
            "the Secret cilium-ca lacks ca.crt or ca.key: put the CA of its store there",
        )?;
        Ok(CaPem { certificate, key })
    }

    /// Returns Cilium's CA certificate, after checking that it is a valid root CA and has signed
    /// the server certificate of Cilium's store, if that is known.
    fn usable_ca(&self, now: SystemTime) -> anyhow::Result<Certificate> {
        let first_certificate = |chain: &str| {
            Certificate::from_pem(chain.split_inclusive(PEM_END).next().unwrap_or_default())
        };
        let ca =
            first_certificate(self.ca()?.certificate).and_then(|ca| ca.check_ca(now).map(|()| ca));
        let ca = ca.map_err(|error| match error {
            CertificateError::OtherCa { .. } => {
                anyhow!("the Secret cilium-ca has an intermediate CA: give its store a self-signed one with tls.ca")
            }
            error => anyhow!("the CA in the Secret cilium-ca: {error}"),
        })?;

        let checked = self
            .store_certificate
            .as_deref()
            .map(|store| first_certificate(store)?.check_signed_by(&ca, now));
        match checked {
            None | Some(Ok(())) => Ok(ca),
            Some(Err(CertificateError::OtherCa { .. })) => bail!(
                "the Secret cilium-ca is not the CA of the Secret {STORE_CERTIFICATE}: put that CA there, or issue the certificates again"
            ),
            Some(Err(error)) => bail!("the Secret {STORE_CERTIFICATE}: {error}"),
        }
    }

    /// Describes the Cilium cluster in the format that Landbridge's admin API uses for its own
    /// cluster. If `pod_cidrs` is not empty, it overrides the pod CIDRs in Cilium's settings.
    ///
    /// # Errors
    /// Fails with a list of all Cilium settings that prevent a connection.
    pub(super) fn describe(
        &self,
        pod_cidrs: &[IpPrefix],
        now: SystemTime,
    ) -> anyhow::Result<DescribeClusterResponse> {
        let store_endpoints = self.store_urls();
        let pod_cidrs = if pod_cidrs.is_empty() {
            self.pod_cidrs()
        } else {
            pod_cidrs.to_vec()
        };
        let ca = self.usable_ca(now);
        let reasons = self.problems(&store_endpoints, &pod_cidrs, ca.as_ref().err());
        ensure!(
            reasons.is_empty(),
            "Cilium's settings prevent a connection:\n  - {}",
            reasons.join("\n  - ")
        );

        let ca = ca?;
        let protocol = self
            .setting("tunnel-protocol")
            .unwrap_or("vxlan")
            .parse::<TunnelProtocol>();
        let protocol =
            protocol.map_err(|error| anyhow!("tunnel-protocol in cilium-config: {error}"))?;
        let has_tunnels = self.setting("routing-mode") != Some("native");
        let tunnel_port: u32 = match self.number("tunnel-port", 0)? {
            0 => protocol.default_port().into(),
            port => port,
        };

        Ok(DescribeClusterResponse {
            name: self.name().to_owned(),
            id: self.number("cluster-id", 0)?,
            max_clusters: self.number("max-connected-clusters", 255)?,
            store_endpoints,
            ca_certificate: ca.pem().to_owned(),
            ca_fingerprint: ca.fingerprint(),
            pod_cidrs: pod_cidrs.iter().map(ToString::to_string).collect(),
            node_addresses: self
                .nodes
                .iter()
                .flat_map(internal_addresses)
                .map(|ip| ip.to_string())
                .collect(),
            peers: self.peers().map(str::to_owned).collect(),
            nodes: self.nodes.iter().map(Node::name_any).collect(),
            tunnel_port: if has_tunnels { tunnel_port } else { 0 },
            is_cilium: true,
            uses_geneve: protocol == TunnelProtocol::Geneve,
            ..DescribeClusterResponse::default()
        })
    }

    /// Returns all reasons why the cluster cannot be a peer, each with its fix.
    fn problems(
        &self,
        store_endpoints: &[String],
        pod_cidrs: &[IpPrefix],
        ca_error: Option<&anyhow::Error>,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for UnsupportedSetting {
            key,
            value,
            problem,
        } in UNSUPPORTED
        {
            if self.setting(key) == Some(value) {
                problems.push(problem.to_owned());
            }
        }
        if let Some(router) = self
            .routers
            .iter()
            .find(|router| is_outside(**router, pod_cidrs))
        {
            problems.push(format!(
                "it has pods near {router}, outside of the pod CIDRs: name all of them with \
                 --cilium-pod-cidr"
            ));
        }

        // Cilium must expose its store to other clusters, read the configuration of its peers, and
        // give each peer its own etcd user.
        let has_store = self.service.is_some();
        if !has_store {
            problems.push("it publishes no records: set clustermesh.useAPIServer=true".to_owned());
        } else if store_endpoints.is_empty() {
            problems.push(self.unreachable_store_problem().to_owned());
        }
        if self.peer_files.is_none() {
            problems.push("it reads no peers: set clustermesh.config.enabled=true".to_owned());
        } else if has_store && !self.has_users {
            problems.push(
                "all its peers share one user: set clustermesh.apiserver.tls.authMode=migration"
                    .to_owned(),
            );
        }
        if has_store && let Some(error) = ca_error {
            problems.push(error.to_string());
        }

        if pod_cidrs.is_empty() {
            problems.push("its settings have no pod CIDR: use --cilium-pod-cidr".to_owned());
        }
        problems
    }

    /// Explains why the Service of Cilium's store has no URL that other clusters can reach.
    fn unreachable_store_problem(&self) -> &'static str {
        let service_type = self
            .service
            .as_ref()
            .and_then(|service| service.spec.as_ref()?.type_.as_deref());
        match service_type {
            Some("LoadBalancer") => {
                "its Service clustermesh-apiserver waits for a load balancer: see its events"
            }
            Some("NodePort") => {
                "no node is ready to serve the node port of its store: see `kubectl get nodes`"
            }
            _ => {
                "its Service clustermesh-apiserver is internal: set clustermesh.apiserver.service.type=NodePort"
            }
        }
    }

    /// Checks that a peer uses the same routing mode as Cilium.
    pub(super) fn check_peer(&self, peer: &DescribeClusterResponse) -> anyhow::Result<()> {
        let mode = self.setting("routing-mode").unwrap_or("tunnel");
        let peer_mode = if peer.tunnel_port == 0 {
            "native"
        } else {
            "tunnel"
        };
        ensure!(
            mode == peer_mode,
            "it has routingMode={mode}, but no agent of cluster {} reports that: check that its agents are running, and use the same routing mode in both clusters",
            peer.name
        );
        Ok(())
    }

    pub(super) fn status(&self) -> GetStatusResponse {
        let node = |node: &Node| NodeStatus {
            name: node.name_any(),
            reporting: is_ready(node),
            ..NodeStatus::default()
        };
        GetStatusResponse {
            cluster: self.name().to_owned(),
            nodes: self.nodes.iter().map(node).collect(),
            ..GetStatusResponse::default()
        }
    }

    fn setting(&self, key: &str) -> Option<&str> {
        setting(&self.config, key)
    }

    fn number(&self, key: &str, default: u32) -> anyhow::Result<u32> {
        let parse = |value: &str| {
            value
                .parse()
                .with_context(|| format!("{key} in cilium-config is {value:?}, not a number"))
        };
        self.setting(key).map_or(Ok(default), parse)
    }

    /// Returns the cluster's pod CIDRs. Cilium's settings have them only with `cluster-pool` IPAM.
    /// With `kubernetes` IPAM, they come from the kubeadm configuration, if there is one.
    fn pod_cidrs(&self) -> Vec<IpPrefix> {
        let kubeadm = self
            .kubeadm
            .get("ClusterConfiguration")
            .and_then(|text| serde_saphyr::from_str::<Value>(text).ok());
        let texts = match self.setting("ipam").unwrap_or("cluster-pool") {
            "cluster-pool" => {
                vec![
                    self.setting("cluster-pool-ipv4-cidr"),
                    self.setting("cluster-pool-ipv6-cidr"),
                ]
            }
            "kubernetes" => {
                vec![
                    kubeadm
                        .as_ref()
                        .and_then(|config| config["networking"]["podSubnet"].as_str()),
                ]
            }
            _ => Vec::new(),
        };

        let cidrs = texts
            .into_iter()
            .flatten()
            .flat_map(|text| text.split([' ', ',']))
            .filter_map(|cidr| cidr.parse().ok());

        // Ignore the pod CIDRs of an IP family that is disabled in Cilium.
        let is_enabled = |cidr: &IpPrefix| {
            let key = if cidr.network().is_ipv4() {
                "enable-ipv4"
            } else {
                "enable-ipv6"
            };
            self.setting(key) != Some("false")
        };
        cidrs.filter(is_enabled).collect()
    }

    /// Returns the URLs of Cilium's store, at its load balancer or otherwise at its node port.
    fn store_urls(&self) -> Vec<String> {
        let service = serde_json::to_value(&self.service).unwrap_or_default();
        let ports = &service["spec"]["ports"][0];
        if service["spec"]["type"] == "LoadBalancer" {
            let balancers = service["status"]["loadBalancer"]["ingress"]
                .as_array()
                .into_iter()
                .flatten();
            return balancers
                .filter_map(|ingress| {
                    let host = ingress["ip"]
                        .as_str()
                        .or_else(|| ingress["hostname"].as_str())?;
                    https_url(host, &ports["port"])
                })
                .collect();
        }

        let node_ips = self
            .nodes
            .iter()
            .filter(|node| is_ready(node))
            .filter_map(|node| internal_addresses(node).next());
        node_ips
            .filter_map(|ip| https_url(&ip.to_string(), &ports["nodePort"]))
            .take(MAX_NODE_URLS)
            .collect()
    }
}

/// Builds an HTTPS URL from a host name or IP address. Returns `None` if `port` is not a port number.
fn https_url(host: &str, port: &Value) -> Option<String> {
    let port = u16::try_from(port.as_u64()?).ok()?;
    // Format an IP address as a `SocketAddr`, which adds the brackets that IPv6 needs.
    Some(host.parse().map_or_else(
        |_| format!("https://{host}:{port}"),
        |ip| format!("https://{}", SocketAddr::new(ip, port)),
    ))
}

/// Whether an address is outside all CIDRs of its IP family. False if the family has no CIDR.
fn is_outside(address: IpAddr, cidrs: &[IpPrefix]) -> bool {
    let mut family_cidrs = cidrs
        .iter()
        .filter(|cidr| cidr.network().is_ipv4() == address.is_ipv4())
        .peekable();
    family_cidrs.peek().is_some() && !family_cidrs.any(|cidr| cidr.contains(address))
}

fn internal_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    addresses
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, Issuer, KeyPair,
        date_time_ymd,
    };
    use serde_json::{from_value, json};

    use super::*;

    fn certificate(
        name: &str,
        signer: Option<&Issuer<'_, KeyPair>>,
    ) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.is_ca, params.not_after) = (
            IsCa::Ca(BasicConstraints::Unconstrained),
            date_time_ymd(2000, 1, 1),
        );
        params.not_before = date_time_ymd(1970, 1, 1);
        if name == "expired" {
            params.not_after = params.not_before;
        }
        match signer {
            Some(signer) => CertifiedIssuer::signed_by(params, key, signer).unwrap(),
            None => CertifiedIssuer::self_signed(params, key).unwrap(),
        }
    }

    fn secret(name: &str, certificate: &str) -> BTreeMap<String, String> {
        [
            (format!("{name}.crt"), certificate.to_owned()),
            (format!("{name}.key"), String::new()),
        ]
        .into()
    }

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_mins(1)
    }

    fn installation(settings: &[(&str, &str)]) -> Installation {
        let usual = [
            ("cluster-name", "cil"),
            ("cluster-id", "1"),
            ("cluster-pool-ipv4-cidr", "10.1.0.0/16 10.3.0.0/16"),
        ];
        let node = |last: u8, ready: &str| {
            let addresses = json!([{"type": "Hostname", "address": "c"}, {"type": "InternalIP", "address": format!("192.0.2.{last}")}]);
            from_value(json!({"status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": ready}]}})).unwrap()
        };
        Installation {
            config: usual
                .iter()
                .chain(settings)
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ca: secret("ca", &certificate("root", None).pem()),
            peer_files: from_value(json!({
                "metadata": {"managedFields": [{"manager": "helm", "fieldsV1": {"f:data": {"f:b": {}}}}]},
                "data": {"b": "", "b.etcd-client.key": ""},
            }))
            .unwrap(),
            routers: vec!["10.1.0.7".parse().unwrap(), "fd01::7".parse().unwrap()],
            has_users: true,
            service: from_value(
                json!({"spec": {"type": "NodePort", "ports": [{"port": 2379, "nodePort": 32379}]}}),
            )
            .unwrap(),
            nodes: vec![node(1, "Unknown"), node(2, "True")],
            ..Installation::default()
        }
    }

    #[test]
    fn all_unsupported_settings_are_named_at_once() {
        let mut found = installation(&[("enable-wireguard", "1"), ("ipam", "eni")]);
        found.has_users = false;
        let error = found.describe(&[], now()).unwrap_err().to_string();
        let advice: Vec<_> = error
            .lines()
            .skip(1)
            .filter_map(|line| line.rsplit(' ').next())
            .collect();
        let expected = [
            "encryption.enabled=false",
            "clustermesh.apiserver.tls.authMode=migration",
            "--cilium-pod-cidr",
        ];
        assert_eq!(advice, expected);
        let error = installation(&[])
            .describe(&["10.9.0.0/16".parse().unwrap()], now())
            .unwrap_err();
        assert!(error.to_string().contains("pods near 10.1.0.7"), "{error}");
        let native = installation(&[("routing-mode", "native")]);
        let with_tunnels = DescribeClusterResponse {
            tunnel_port: 8472,
            ..DescribeClusterResponse::default()
        };
        assert!(
            native.check_peer(&with_tunnels).is_err() && found.check_peer(&with_tunnels).is_ok()
        );
    }

    /// Users have reported these: cilium-cli 1898, and cilium 32076, 43099 and 47351.
    #[test]
    fn certificates_that_cannot_work_are_named_before_any_change() {
        let (root, other) = (certificate("root", None), certificate("root", None));
        let [store, expired, intermediate] =
            ["store", "expired", "intermediate"].map(|name| certificate(name, Some(&root)).pem());
        for (ca, store, expected) in [
            (secret("ca", &root.pem()), store.clone(), ""),
            (secret("tls", &root.pem()), store.clone() + &root.pem(), ""),
            (BTreeMap::new(), store.clone(), "lacks ca.crt or ca.key"),
            (
                secret("ca", &other.pem()),
                store.clone(),
                "is not the CA of",
            ),
            (
                secret("ca", &(intermediate + &root.pem())),
                store,
                "an intermediate CA",
            ),
            (secret("ca", &root.pem()), expired, "it expired 60 s ago"),
        ] {
            let found = Installation {
                ca,
                store_certificate: Some(store),
                ..installation(&[])
            };
            let error = found
                .describe(&[], now())
                .err()
                .map_or_default(|error| error.to_string());
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{expected}: {error}"
            );
        }
    }

    #[test]
    fn addresses_come_from_the_objects_that_are_in_effect() {
        let shown = |found: &Installation| {
            found
                .pod_cidrs()
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(shown(&installation(&[])), ["10.1.0.0/16", "10.3.0.0/16"]);
        let mut found = installation(&[("ipam", "kubernetes"), ("enable-ipv6", "false")]);
        found.kubeadm.insert(
            "ClusterConfiguration".to_owned(),
            "networking: {podSubnet: '10.7.0.0/16,fd07::/48'}".to_owned(),
        );
        assert_eq!(shown(&found), ["10.7.0.0/16"]);
        assert_eq!(found.peers().collect::<Vec<_>>(), ["b"]);
        assert_eq!(
            ["b", "c"].map(|peer| found.managers_of(peer).next()),
            [Some("helm"), None]
        );
        assert_eq!(found.store_urls(), ["https://192.0.2.2:32379"]);
        let status = json!({"loadBalancer": {"ingress": [{"ip": "2001:db8::1"}, {"hostname": "mesh.example"}]}});
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 2379, "nodePort": 32379}]});
        found.service = from_value(json!({"spec": spec, "status": status})).unwrap();
        assert_eq!(
            found.store_urls(),
            ["https://[2001:db8::1]:2379", "https://mesh.example:2379"]
        );
    }
}
