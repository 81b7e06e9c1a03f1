//! Checks that there is enough free disk space before setup installs anything.

use std::path::PathBuf;

/// A folder that setup or a build writes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// The `/usr` folder, in which the Linux distribution's packages are installed.
    System,
    /// The cache folder for tools and third-party software ([`crate::cache`]).
    Cache,
    /// The folder in which rustup installs toolchains.
    Rustup,
    /// Cargo's target directory, for the build after setup.
    Target,
}

/// A folder that setup or a build writes to, and the file system that holds the folder.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(crate) place: Place,
    pub(crate) folder: PathBuf,
    /// The device ID of the file system. Folders on the same device share their free space.
    pub(crate) device: u64,
    pub(crate) free_bytes: u64,
}

/// The disk space that setup or a build requires in one folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Need {
    pub(crate) place: Place,
    pub(crate) megabytes: u64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not enough disk space for {folders}: {needed_mb} MB needed, {free_mb} MB free; delete files, or set \
     LANDBRIDGE_CACHE or CARGO_TARGET_DIR to another disk"
)]
pub(crate) struct DiskShortage {
    folders: String,
    needed_mb: u64,
    free_mb: u64,
}

/// Checks that each file system has enough free space for the combined needs of all folders on it.
///
/// # Errors
/// Returns a [`DiskShortage`] for the first file system that has too little free space.
pub(crate) fn check(needs: &[Need], disks: &[Disk]) -> Result<(), DiskShortage> {
    for disk in disks {
        let same_device = disks.iter().filter(|other| other.device == disk.device);
        let megabytes_for = |place| {
            needs
                .iter()
                .filter(|need| need.place == place)
                .map(|need| need.megabytes)
                .sum::<u64>()
        };
        let growing_folders: Vec<(&Disk, u64)> = same_device
            .map(|other| (other, megabytes_for(other.place)))
            .filter(|(_, megabytes)| *megabytes > 0)
            .collect();

        let needed_mb = growing_folders.iter().map(|(_, megabytes)| megabytes).sum();
        let free_mb = disk.free_bytes / 1_000_000;
        if needed_mb > free_mb {
            let folders: Vec<String> = growing_folders
                .iter()
                .map(|(disk, _)| disk.folder.display().to_string())
                .collect();
            return Err(DiskShortage {
                folders: folders.join(" and "),
                needed_mb,
                free_mb,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(system: (u64, u64), target: (u64, u64)) -> [Disk; 2] {
        let disk = |place, folder: &str, (device, free_mb): (u64, u64)| Disk {
            place,
            folder: folder.into(),
            device,
            free_bytes: free_mb * 1_000_000,
        };
        [
            disk(Place::System, "/usr", system),
            disk(Place::Target, "/src/target", target),
        ]
    }

    #[test]
    fn places_on_the_same_file_system_share_its_space() {
        let needs = [
            Need {
                place: Place::System,
                megabytes: 1200,
            },
            Need {
                place: Place::Target,
                megabytes: 2000,
            },
        ];
        assert_eq!(check(&needs, &disks((1, 3000), (2, 3000))), Ok(()));
        let text = check(&needs, &disks((1, 3000), (1, 3000)))
            .unwrap_err()
            .to_string();
        let expected =
            "not enough disk space for /usr and /src/target: 3200 MB needed, 3000 MB free;";
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn a_full_disk_is_fine_if_nothing_is_written_to_it() {
        let needs = [Need {
            place: Place::System,
            megabytes: 1200,
        }];
        assert_eq!(check(&needs, &disks((1, 3000), (2, 0))), Ok(()));
    }
}
