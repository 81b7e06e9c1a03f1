//! Finds the programs that `cargo xtask setup` builds.

use std::path::{Path, PathBuf};

use crate::requirement;

/// A folder with Kubernetes, containerd and CoreDNS.
#[derive(Clone, Debug)]
pub struct KubernetesPrograms {
    folder: PathBuf,
}

impl KubernetesPrograms {
    /// Returns `None` if they are not built.
    pub fn find() -> Option<Self> {
        let folder = requirement::cache()?.join("peers/kubernetes/bin");
        folder.join("kubelet").exists().then_some(Self { folder })
    }

    pub fn kubectl(&self) -> PathBuf {
        self.program("kubectl")
    }

    pub fn kube_apiserver(&self) -> PathBuf {
        self.program("kube-apiserver")
    }

    pub fn coredns(&self) -> PathBuf {
        self.program("coredns")
    }

    pub fn kube_proxy(&self) -> PathBuf {
        self.program("kube-proxy")
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}
