//! Builds the files that configure a peer in Cilium, and the Helm values that produce the same
//! files. This module does no I/O.

use std::net::IpAddr;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use landbridge_api::admin::DescribeClusterResponse;
use serde_json::{Value, json};

/// The Secret that lists the stores that Cilium's agents read.
pub(super) const AGENTS: &str = "cilium-clustermesh";
/// The Secret that lists the remote stores that Cilium's kvstoremesh mirrors into the local store.
/// With kvstoremesh, Cilium's agents read the mirrored data instead of the remote stores.
pub(super) const KVSTOREMESH: &str = "cilium-kvstoremesh";
/// The `ConfigMap` with the users of Cilium's store.
pub(super) const USERS: &str = "clustermesh-remote-users";
pub(super) const USERS_FILE: &str = "users.yaml";

/// The directory in which Cilium's pods mount the cluster mesh Secrets.
const FOLDER: &str = "/var/lib/cilium/clustermesh";
const HTTPS_PORT: u16 = 443;
const CREDENTIALS: [&str; 3] = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];

/// The address and TLS credentials with which Cilium connects to the store of a peer cluster.
pub(super) struct Access<'a> {
    peer: &'a str,
    host: String,
    /// The IP addresses of the peer's store. Empty if the store's host name is resolved through
    /// DNS.
    addresses: Vec<IpAddr>,
    port: u16,
    /// The CA certificate, the client certificate and the key, in the order of [`CREDENTIALS`].
    credentials: [&'a str; 3],
}

impl<'a> Access<'a> {
    /// Derives Cilium's connection settings from the peer's store URLs. Cilium supports only one
    /// port per peer, so URLs whose port differs from the first URL's port are ignored.
    pub(super) fn new(
        peer: &'a DescribeClusterResponse,
        certificate: &'a str,
        key: &'a str,
    ) -> anyhow::Result<Self> {
        let urls = peer
            .store_endpoints
            .iter()
            .filter_map(|url| url.parse::<Uri>().ok());
        let endpoints: Vec<_> = urls
            .filter_map(|url| {
                Some((
                    url.host()?.trim_matches(['[', ']']).to_owned(),
                    url.port_u16().unwrap_or(HTTPS_PORT),
                ))
            })
            .collect();
        let (first_host, port) = endpoints
            .first()
            .cloned()
            .with_context(|| format!("the store of cluster {} has no URL", peer.name))?;

        let addresses: Vec<_> = endpoints
            .iter()
            .filter(|(_, endpoint_port)| *endpoint_port == port)
            .filter_map(|(host, _)| host.parse().ok())
            .collect();

        // Cilium is given a single host name. A store that is addressed by IP gets a synthetic
        // name, which a host alias maps to all of the store's IPs.
        let host = if addresses.is_empty() {
            first_host
        } else {
            format!("{}.mesh.cilium.io", peer.name)
        };
        Ok(Self {
            peer: &peer.name,
            host,
            addresses,
            port,
            credentials: [&peer.ca_certificate, certificate, key],
        })
    }

    /// Returns the values for Cilium's Helm chart that add this peer.
    pub(super) fn values(&self) -> Value {
        let [ca, certificate, key] = self.credentials.map(|text| BASE64_STANDARD.encode(text));
        let mut cluster =
            json!({"port": self.port, "tls": {"caCert": ca, "cert": certificate, "key": key}});
        if self.addresses.is_empty() {
            cluster["address"] = json!(self.host);
        } else {
            cluster["ips"] = json!(self.addresses);
        }
        json!({"clustermesh": {"config": {"clusters": {self.peer: cluster}}}})
    }

    /// Returns the contents of the files that Cilium needs to connect to the peer: the etcd client
    /// configuration, followed by the TLS files in [`CREDENTIALS`].
    fn files(&self) -> [String; 4] {
        let mut config = client_config(
            &format!("{}:{}", self.host, self.port),
            &format!("{}.", self.peer),
        );
        if !self.addresses.is_empty() {
            let aliases = json!([{"hostname": self.host, "ips": self.addresses}]);
            config = format!("{config}cilium-host-aliases: {aliases}\n");
        }
        let [ca, certificate, key] = self.credentials.map(str::to_owned);
        [config, ca, certificate, key]
    }
}

/// Returns an etcd client configuration. It cannot be JSON, because Cilium recognizes a peer's
/// configuration file by the text `endpoints:`.
fn client_config(address: &str, prefix: &str) -> String {
    let [ca, certificate, key] = CREDENTIALS.map(|name| format!("{FOLDER}/{prefix}{name}"));
    format!(
        "endpoints:\n- https://{address}\ntrusted-ca-file: {ca}\ncert-file: {certificate}\nkey-file: {key}\n"
    )
}

/// Returns the name of each Secret to change, with a merge patch for its data. The patches add the
/// peer, or remove it if `access` is `None`.
pub(super) fn secrets(
    peer: &str,
    access: Option<&Access<'_>>,
    has_kvstoremesh: bool,
    namespace: &str,
) -> Vec<(&'static str, Value)> {
    let names = [peer.to_owned()]
        .into_iter()
        .chain(CREDENTIALS.map(|name| format!("{peer}.{name}")));
    let mut contents = access
        .into_iter()
        .flat_map(Access::files)
        .map(|text| BASE64_STANDARD.encode(text));
    let remote_store_files = names.map(|name| (name, contents.next())).collect();
    if !has_kvstoremesh {
        return vec![(AGENTS, remote_store_files)];
    }

    let local_store_config = client_config(
        &format!("clustermesh-apiserver.{namespace}.svc:2379"),
        "local-",
    );
    vec![
        (KVSTOREMESH, remote_store_files),
        (
            AGENTS,
            json!({peer: access.map(|_| BASE64_STANDARD.encode(local_store_config))}),
        ),
    ]
}

/// Returns the user name with which a connected cluster reads Cilium's store.
pub(super) fn user(peer: &str) -> String {
    format!("remote-{peer}")
}

/// Returns Cilium's user list with the peer's user added, or removed if `is_wanted` is false.
pub(super) fn with_user(text: &str, peer: &str, is_wanted: bool) -> anyhow::Result<String> {
    let document: Value = serde_saphyr::from_str(text)
        .with_context(|| format!("cannot read {USERS_FILE} in ConfigMap {USERS}"))?;
    let mut users: Vec<_> = document["users"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|entry| entry["name"] != user(peer))
        .cloned()
        .collect();
    if is_wanted {
        users.push(json!({"name": user(peer), "role": "remote"}));
    }

    // Format the user list exactly as Cilium's Helm chart does, because Helm 4 refuses to upgrade a
    // field that another program has set to a different value.
    Ok(if users.is_empty() {
        "users:\n".to_owned()
    } else {
        serde_saphyr::to_string(&json!({"users": users}))?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_stay() {
        let names = |text: &str| {
            serde_saphyr::from_str::<Value>(text).unwrap()["users"]
                .as_array()
                .unwrap()
                .len()
        };
        let one = with_user("users:\n", "a", true).unwrap();
        let two = with_user(&with_user(&one, "b", true).unwrap(), "b", true).unwrap();
        assert_eq!((names(&one), names(&two)), (1, 2));
        assert_eq!(with_user(&two, "b", false).unwrap(), one);
        // The texts of Cilium's chart.
        assert_eq!(one, "users:\n- name: remote-a\n  role: remote\n");
        assert_eq!(with_user(&one, "a", false).unwrap(), "users:\n");
    }

    #[test]
    fn a_removal_has_all_files_of_the_peer() {
        let store_endpoints = [
            "https://[fd00::1]:2479",
            "https://192.0.2.1:2479",
            "https://192.0.2.2:1",
        ]
        .map(str::to_owned)
        .into();
        let peer = DescribeClusterResponse {
            name: "b".to_owned(),
            store_endpoints,
            ..DescribeClusterResponse::default()
        };
        let access = Access::new(&peer, "certificate", "key").unwrap();
        assert_eq!(
            access.values()["clustermesh"]["config"]["clusters"]["b"]["ips"],
            json!(["fd00::1", "192.0.2.1"])
        );
        for has_kvstoremesh in [false, true] {
            let mut added = secrets("b", Some(&access), has_kvstoremesh, "kube-system");
            assert_eq!(added[0].1["b.etcd-client.key"], "a2V5");
            added
                .iter_mut()
                .flat_map(|(_, data)| data.as_object_mut().unwrap().values_mut())
                .for_each(|file| *file = Value::Null);
            assert_eq!(added, secrets("b", None, has_kvstoremesh, "kube-system"));
        }
    }
}
