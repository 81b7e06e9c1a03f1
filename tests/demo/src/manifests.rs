//! The manifests in `deploy/demo`, embedded in the program.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use landbridge_lab::{Lab, NodeAddresses};
use serde_json::{Value, json};

/// A file below `deploy/demo`, by its path there.
macro_rules! file {
    ($path:literal) => {
        ($path, include_str!(concat!("../../../deploy/demo/", $path)))
    };
}

/// All files. The test below fails if one is missing.
const FILES: [(&str, &str); 17] = [
    file!("a/namespace.yaml"),
    file!("a/nodes.yaml"),
    file!("a/pods/client-a1.yaml"),
    file!("a/pods/client-a2.yaml"),
    file!("a/pods/web-a1.yaml"),
    file!("a/pods/web-a2.yaml"),
    file!("a/vault.yaml"),
    file!("a/web.yaml"),
    file!("b/namespace.yaml"),
    file!("b/nodes.yaml"),
    file!("b/pods/client-b1.yaml"),
    file!("b/pods/client-b2.yaml"),
    file!("b/pods/vault.yaml"),
    file!("b/pods/web-b1.yaml"),
    file!("b/pods/web-b2.yaml"),
    file!("b/vault.yaml"),
    file!("b/web.yaml"),
];

/// Writes the manifests into `folder`, with a subfolder per cluster.
pub(crate) fn unpack(folder: &Path) -> anyhow::Result<PathBuf> {
    for (path, text) in FILES {
        let path = folder.join(path);
        let parent = path.parent().unwrap_or(folder);
        fs::create_dir_all(parent)
            .and_then(|()| fs::write(&path, text))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(folder.to_owned())
}

/// Like [`unpack`], but the Node objects have the addresses of the nodes in `lab`.
pub(crate) fn unpack_with_nodes_of_lab(lab: &Lab, folder: &Path) -> anyhow::Result<PathBuf> {
    unpack(folder)?;
    write_nodes(lab, folder)?;
    Ok(folder.to_owned())
}

/// Writes the Node objects of each cluster in `lab` to the cluster's subfolder of `folder`.
pub(crate) fn write_nodes(lab: &Lab, folder: &Path) -> anyhow::Result<()> {
    for cluster in &lab.spec().clusters {
        let mut nodes = Vec::new();
        for number in 1..=cluster.nodes {
            let name = format!("{}{number}", cluster.name);
            let addresses = lab.host(&name)?.node_addresses();
            let addresses = addresses.context("a node has no addresses")?;

            let pod_cidrs = addresses.pod_cidrs().map(|cidr| cidr.to_string());
            nodes.push(node(&name, addresses, &pod_cidrs).to_string());
        }

        let path = folder.join(&cluster.name).join("nodes.yaml");
        fs::write(&path, nodes.join("\n---\n"))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Returns the Node object for a node of the lab.
pub(crate) fn node(name: &str, addresses: NodeAddresses, pod_cidrs: &[String]) -> Value {
    let internal = addresses
        .underlay()
        .map(|ip| json!({"type": "InternalIP", "address": ip}));
    let external = addresses
        .public()
        .map(|ip| json!({"type": "ExternalIP", "address": ip}));
    let addresses: Vec<_> = internal.into_iter().chain(external).collect();

    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name},
        "spec": {"podCIDRs": pod_cidrs},
        "status": {"addresses": addresses},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_manifest_is_embedded() {
        let folder = tempfile::tempdir().unwrap();
        unpack(folder.path()).unwrap();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/demo");
        for cluster in ["a", "b"] {
            for below in [cluster.to_owned(), format!("{cluster}/pods")] {
                for entry in fs::read_dir(source.join(&below)).unwrap() {
                    let path = entry.unwrap().path();
                    let copy = folder.path().join(&below).join(path.file_name().unwrap());
                    assert!(
                        path.is_dir() || copy.is_file(),
                        "{} is not embedded",
                        path.display()
                    );
                }
            }
        }
    }
}
