//! The cgroups of nodes. The kubelet needs all controllers, which may be in hierarchies of cgroup v1.
//!
//! ```text
//! <cgroup2>/landbridge-lab/<lab>/a2/self           the node's root
//! <cgroup v1, each>/landbridge-lab/<lab>/a2        the node's root
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::{IoContext, LabError};
use crate::{LabName, cgroup, mounts};

/// The folder of a lab in each hierarchy of cgroup v1, if there are any.
pub(super) fn v1_lab_folders(lab: &LabName) -> Vec<PathBuf> {
    let hierarchies = mounts::all()
        .into_iter()
        .filter(|mount| mount.filesystem == "cgroup");
    hierarchies
        .map(|mount| mount.point.join("landbridge-lab").join(lab.as_str()))
        .collect()
}

/// Creates a cgroup with all controllers of its hierarchy.
pub(super) fn create(folder: &Path) -> Result<(), LabError> {
    cgroup::create(folder)?;
    let is_cgroup = |path: &&Path| path.join("cgroup.procs").exists();
    let path: Vec<&Path> = folder.ancestors().take_while(is_cgroup).collect();
    for pair in path.windows(2).rev() {
        let (child, parent) = (pair[0], pair[1]);
        let write = |path: PathBuf, value: &str| {
            fs::write(&path, value).context(|| format!("write {value:?} to {}", path.display()))
        };
        if let Ok(controllers) = fs::read_to_string(parent.join("cgroup.controllers")) {
            for controller in controllers.split_whitespace() {
                write(
                    parent.join("cgroup.subtree_control"),
                    &format!("+{controller}"),
                )?;
            }
        } else {
            // In cgroup v1, a new cpuset accepts no process before it has processors and memory nodes.
            for setting in ["cpuset.cpus", "cpuset.mems"] {
                if let Ok(value) = fs::read_to_string(parent.join(setting)) {
                    write(child.join(setting), value.trim())?;
                }
            }
        }
    }
    Ok(())
}

/// Removes the cgroups of a killed node, and those of its containers.
pub(super) fn remove(node: &Path) -> Result<(), LabError> {
    cgroup::remove_subtree(node).context(|| format!("remove cgroup {}", node.display()))
}

/// Removes the cgroups of a lab in all hierarchies of cgroup v1. Its processes have been killed.
pub(crate) fn remove_v1(lab: &LabName) -> Result<(), LabError> {
    for folder in v1_lab_folders(lab) {
        remove(&folder)?;
        cgroup::remove_parent(&folder);
    }
    Ok(())
}
