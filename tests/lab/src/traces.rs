//! Finds remains of a lab. Tests use it to check that a lab was removed completely.

use std::fs;
use std::path::PathBuf;

use crate::LabName;

/// Folders in which a lab creates files. Does not use the constants of the removal code, so that a mistake
/// there is found.
const FOLDERS: [&str; 3] = [
    "/run/netns",
    "/run/landbridge/lab",
    "/var/lib/landbridge/lab",
];

/// Returns all namespaces, folders, cgroups and mounts with the name of a lab.
///
/// # Panics
/// If the mounts cannot be read.
pub fn traces(lab: &LabName) -> Vec<String> {
    let mounts =
        fs::read_to_string("/proc/self/mountinfo").expect("every process can read its mounts");
    let cgroups = mounts
        .lines()
        .filter(|line| line.contains(" - cgroup"))
        .filter_map(|line| line.split(' ').nth(4));
    let cgroups = cgroups.map(|root| PathBuf::from(root).join("landbridge-lab"));
    let folders = FOLDERS.into_iter().map(PathBuf::from).chain(cgroups);
    let entries = folders.flat_map(|folder| fs::read_dir(folder).into_iter().flatten().flatten());
    let paths = entries.map(|entry| entry.path().display().to_string());
    let mounts = mounts.lines().map(str::to_owned);
    paths
        .chain(mounts)
        .filter(|trace| trace.contains(lab.as_str()))
        .collect()
}
