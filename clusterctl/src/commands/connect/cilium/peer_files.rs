//! The files by which Cilium knows a peer, and the values from which its chart makes the same ones. Pure.

use std::net::IpAddr;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use landbridge_api::admin::DescribeClusterResponse;
use serde_json::{Value, json};

/// The Secret with the stores that agents read.
pub(super) const AGENTS: &str = "cilium-clustermesh";
/// The Secret with the stores that kvstoremesh copies. Agents then read the copies.
pub(super) const KVSTOREMESH: &str = "cilium-kvstoremesh";
/// The `ConfigMap` with the users of Cilium's store.
pub(super) const USERS: &str = "clustermesh-remote-users";
pub(super) const USERS_FILE: &str = "users.yaml";

/// Where pods have the files of both Secrets.
const FOLDER: &str = "/var/lib/cilium/clustermesh";
const CREDENTIALS: [&str; 3] = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];

/// How Cilium reads the store of a peer.
pub(super) struct Access<'a> {
    peer: &'a str,
    host: String,
    /// Of `host`, unless DNS knows it.
    addresses: Vec<IpAddr>,
    port: u16,
    /// In the order of [`CREDENTIALS`].
    credentials: [&'a str; 3],
}

impl<'a> Access<'a> {
    /// Cilium takes one port for each peer, so URLs with another one than the first are left out.
    pub(super) fn new(
        peer: &'a DescribeClusterResponse,
        certificate: &'a str,
        key: &'a str,
    ) -> anyhow::Result<Self> {
        let urls = peer
            .store_endpoints
            .iter()
            .filter_map(|url| url.parse::<Uri>().ok());
        let places: Vec<_> = urls
            .filter_map(|url| {
                Some((
                    url.host()?.trim_matches(['[', ']']).to_owned(),
                    url.port_u16().unwrap_or(443),
                ))
            })
            .collect();
        let (first, port) = places
            .first()
            .cloned()
            .with_context(|| format!("the store of cluster {} has no URL", peer.name))?;
        let addresses: Vec<_> = places
            .iter()
            .filter(|place| place.1 == port)
            .filter_map(|(host, _)| host.parse().ok())
            .collect();
        let host = if addresses.is_empty() {
            first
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

    /// Returns the content of the peer's own file, and then of its [`CREDENTIALS`].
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

/// Cilium takes a file for the settings of a peer if it has the text `endpoints:`, so JSON would not do.
fn client_config(address: &str, prefix: &str) -> String {
    let [ca, certificate, key] = CREDENTIALS.map(|name| format!("{FOLDER}/{prefix}{name}"));
    format!(
        "endpoints:\n- https://{address}\ntrusted-ca-file: {ca}\ncert-file: {certificate}\nkey-file: {key}\n"
    )
}

/// Returns Secrets with a merge patch for their data, which adds a peer, or removes it without `access`.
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
    let direct = names.map(|name| (name, contents.next())).collect();
    if !has_kvstoremesh {
        return vec![(AGENTS, direct)];
    }
    let copy = client_config(
        &format!("clustermesh-apiserver.{namespace}.svc:2379"),
        "local-",
    );
    vec![
        (KVSTOREMESH, direct),
        (
            AGENTS,
            json!({peer: access.map(|_| BASE64_STANDARD.encode(copy))}),
        ),
    ]
}

/// The user of a peer in Cilium's store.
pub(super) fn user(peer: &str) -> String {
    format!("remote-{peer}")
}

/// Returns a list of users with or without that of a peer.
pub(super) fn with_user(text: &str, peer: &str, is_wanted: bool) -> anyhow::Result<String> {
    let found: Value = serde_saphyr::from_str(text)
        .with_context(|| format!("cannot read {USERS_FILE} in ConfigMap {USERS}"))?;
    let others = found["users"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|found| found["name"] != user(peer))
        .cloned();
    let users: Vec<_> = others
        .chain(is_wanted.then(|| json!({"name": user(peer), "role": "remote"})))
        .collect();
    // As the chart writes it. Helm 4 refuses to upgrade a field that another program has given another value.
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
