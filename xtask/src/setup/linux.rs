//! Unpacks Debian's kernels into the cache, for tests in virtual machines. They are not installed.
//!
//! ```text
//! <cache>/peers/linux-6.1/vmlinuz
//! <cache>/peers/linux-6.1/lib/modules/<release>/
//! <cache>/peers/linux-6.12-arm64/userland/usr/     only for arm64: the shell and the tools of tests
//! ```

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use super::{apt, apt_sources::Mirror};
use crate::{
    architecture::Architecture,
    cache::{Cache, LockedCache, PEERS},
    process,
};

/// A Linux kernel series such as 6.1, and the Debian release that ships it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Linux {
    series: &'static str,
    suite: &'static str,
    flavour: Flavour,
}

/// One of the configurations in which Debian builds a kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flavour {
    Amd64,
    Arm64,
    /// Pages of 16 KiB instead of 4 KiB, as on the Raspberry Pi 5 and on Apple's processors.
    Arm64With16kPages,
}

impl Flavour {
    /// Returns the end of the kernel release, as `uname -r` prints it.
    const fn suffix(self) -> &'static str {
        match self {
            Self::Amd64 => "-amd64",
            Self::Arm64 => "-arm64",
            Self::Arm64With16kPages => "-arm64-16k",
        }
    }
}

/// Linux 5.10 is too old for Landbridge. Tests use this kernel to check the resulting error.
pub(crate) const LINUX_5_10: Linux = Linux::amd64("5.10", "bullseye");
pub(crate) const LINUX_6_1: Linux = Linux::amd64("6.1", "bookworm");
pub(crate) const LINUX_6_12: Linux = Linux::amd64("6.12", "trixie");
pub(crate) const LINUX_6_18: Linux = Linux::amd64("6.18", "trixie-backports");
pub(crate) const LINUX_7_3: Linux = Linux::amd64("7.3", "trixie-backports");
const ALL: [Linux; 8] = [
    LINUX_5_10,
    LINUX_6_1,
    LINUX_6_12,
    LINUX_6_18,
    LINUX_7_3,
    LINUX_6_1.with(Flavour::Arm64),
    LINUX_6_12.with(Flavour::Arm64),
    LINUX_6_12.with(Flavour::Arm64With16kPages),
];

/// The Debian release that provides the programs of an arm64 guest. All its files are below `/usr`,
/// and its C library is at least as new as that of the cross compiler.
const USERLAND_SUITE: &str = "trixie";
/// The packages with the programs that labs and tests run in an arm64 guest, which cannot run the
/// programs of this machine.
const USERLAND_PACKAGES: [&str; 14] = [
    "bash",
    "busybox-static",
    "coreutils",
    "dash",
    "ethtool",
    "grep",
    "iproute2",
    "iputils-ping",
    "kmod",
    "libgcc-s1",
    "mount",
    "procps",
    "socat",
    "util-linux",
];

impl Linux {
    const fn amd64(series: &'static str, suite: &'static str) -> Self {
        Self {
            series,
            suite,
            flavour: Flavour::Amd64,
        }
    }

    const fn with(self, flavour: Flavour) -> Self {
        Self { flavour, ..self }
    }

    /// Parses the value of `--kernel`.
    pub(crate) fn parse(name: &str) -> Result<Self, String> {
        let known = || ALL.map(Self::name).join(", ");
        ALL.into_iter()
            .find(|linux| linux.name() == name)
            .ok_or_else(|| format!("use one of {}", known()))
    }

    /// Returns the name that selects this kernel, such as `6.1` or `6.12-arm64-16k`.
    pub(crate) fn name(self) -> String {
        match self.flavour {
            Flavour::Amd64 => self.series.to_owned(),
            flavour => format!("{}{}", self.series, flavour.suffix()),
        }
    }

    pub(crate) const fn architecture(self) -> Architecture {
        match self.flavour {
            Flavour::Amd64 => Architecture::Amd64,
            Flavour::Arm64 | Flavour::Arm64With16kPages => Architecture::Arm64,
        }
    }

    /// Returns the kernels of the same series for an architecture, one for each page size.
    pub(crate) fn for_architecture(self, architecture: Architecture) -> Vec<Self> {
        ALL.into_iter()
            .filter(|linux| linux.series == self.series && linux.architecture() == architecture)
            .collect()
    }

    pub(crate) fn is_unpacked(self, cache: &Cache) -> bool {
        // Earlier versions of setup removed the bonding driver, so the kernels that they cached
        // have to be unpacked again.
        let releases = fs::read_dir(cache.peers().join(self.folder()).join("lib/modules"));
        let mut releases = releases.into_iter().flatten().flatten();
        releases.any(|release| release.path().join("kernel/drivers/net/bonding").is_dir())
    }

    /// Downloads the newest Debian kernel of this series, and puts its image and modules into the
    /// cache. Returns the kernel release, as `uname -r` prints it.
    pub(crate) fn unpack(
        self,
        mirror: &Mirror,
        locked: &LockedCache<'_>,
    ) -> anyhow::Result<String> {
        let staging = locked.staging(&self.folder())?;
        let debian = apt::Release::open(mirror, self.suite, self.architecture(), staging.path())?;
        let (release, packages) = newest(&debian.package_names("linux-")?, self)
            .with_context(|| format!("Debian's {} has no Linux {}", self.suite, self.name()))?;

        let unpacked = staging.path().join("unpacked");
        let kernel_dir = staging.path().join("kept");
        debian
            .download(&packages)?
            .iter()
            .try_for_each(|package| apt::unpack(package, &unpacked))?;
        let modules = move_kernel_files(&unpacked, &kernel_dir, &release, &packages)?;

        // Drop the hardware drivers to save space, then index the remaining modules for `modprobe`.
        remove_drivers(&modules.join("kernel"))?;
        process::run_quietly(
            Command::new("/sbin/depmod")
                .arg("--basedir")
                .arg(&kernel_dir)
                .arg(&release),
        )?;

        if self.architecture() == Architecture::Arm64 {
            unpack_userland(mirror, locked, &kernel_dir.join("userland"))?;
        }
        locked.publish(&kernel_dir, &Path::new(PEERS).join(self.folder()))?;
        Ok(release)
    }

    fn folder(self) -> String {
        format!("linux-{}", self.name())
    }
}

/// Unpacks the programs of an arm64 guest into `folder`. They need no installation scripts.
fn unpack_userland(mirror: &Mirror, locked: &LockedCache<'_>, folder: &Path) -> anyhow::Result<()> {
    let staging = locked.staging("userland")?;
    let debian = apt::Release::open(mirror, USERLAND_SUITE, Architecture::Arm64, staging.path())?;
    for package in debian.download_with_dependencies(&USERLAND_PACKAGES)? {
        apt::unpack(&package, folder)?;
    }
    Ok(())
}

/// Moves the kernel image and modules of `release` from the unpacked Debian `packages` to
/// `kernel_dir`. Returns the new folder of the modules.
fn move_kernel_files(
    unpacked: &Path,
    kernel_dir: &Path,
    release: &str,
    packages: &[String],
) -> anyhow::Result<PathBuf> {
    let find = |candidates: [PathBuf; 2]| {
        candidates
            .into_iter()
            .map(|candidate| unpacked.join(candidate))
            .find(|path| path.exists() && !path.is_symlink())
            .with_context(|| format!("unknown layout of the packages {}", packages.join(", ")))
    };

    // Look in two places, because newer packages keep the modules and the kernel image below `usr`.
    let modules = Path::new("lib/modules").join(release);
    let usr_modules = Path::new("usr").join(&modules);
    let image = find([
        format!("boot/vmlinuz-{release}").into(),
        usr_modules.join("vmlinuz"),
    ])?;

    fs::create_dir_all(kernel_dir.join("lib/modules"))?;
    fs::rename(image, kernel_dir.join("vmlinuz"))?;
    let modules_dir = kernel_dir.join(&modules);
    fs::rename(find([usr_modules, modules])?, &modules_dir)?;
    Ok(modules_dir)
}

/// Removes the folders of hardware drivers, which make up most of a kernel's size. Files directly
/// in `drivers/net` are kept, because they include the drivers of virtual network devices.
fn remove_drivers(kernel: &Path) -> anyhow::Result<()> {
    const KEPT: [&str; 5] = ["bonding", "net", "virtio", "vxlan", "wireguard"];
    for folder in ["drivers", "drivers/net", "sound"] {
        for entry in fs::read_dir(kernel.join(folder))
            .into_iter()
            .flatten()
            .flatten()
        {
            if entry.path().is_dir() && !KEPT.iter().any(|kept| entry.file_name() == *kept) {
                fs::remove_dir_all(entry.path())?;
            }
        }
    }
    Ok(())
}

/// Finds the newest release of a kernel among the Debian package `names`. Returns the
/// release and the packages that contain it.
fn newest(names: &[String], linux: Linux) -> Option<(String, Vec<String>)> {
    let releases = names
        .iter()
        .filter_map(|name| name.strip_prefix("linux-image-"));
    // Accept only generic kernels, whose version is directly followed by the architecture. Other
    // flavours have a word such as `cloud` or `rt` in between.
    let is_generic = |release: &&str| {
        release
            .strip_suffix(linux.flavour.suffix())
            .is_some_and(|rest| rest.ends_with(|c: char| c.is_ascii_digit()))
    };
    let version_numbers = |release: &&str| -> Vec<u32> {
        release
            .split(['.', '-', '+'])
            .filter_map(|part| part.parse().ok())
            .collect()
    };
    let release = releases
        .filter(|release| release.starts_with(&format!("{}.", linux.series)))
        .filter(is_generic)
        .max_by_key(version_numbers)?;

    // Since Linux 6.19, Debian splits a kernel into several packages, so take each part that exists.
    let packages =
        ["image", "base", "binary", "modules"].map(|part| format!("linux-{part}-{release}"));
    Some((
        release.to_owned(),
        packages
            .into_iter()
            .filter(|package| names.contains(package))
            .collect(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_generic_kernel_of_a_series_is_chosen() {
        let names = "linux-image-6.1.0-9-amd64 linux-image-6.1.0-50-amd64 linux-image-6.1.0-51-cloud-amd64 \
                     linux-image-6.1.0-52-amd64-unsigned linux-image-6.12.117+deb13-amd64 linux-image-amd64 \
                     linux-image-7.3.8+deb13-amd64 linux-modules-7.3.8+deb13-amd64 linux-modules-7.3.4+deb13-amd64 \
                     linux-image-6.12.9+deb13-arm64 linux-image-6.12.9+deb13-arm64-16k";
        let names: Vec<String> = names.split_whitespace().map(str::to_owned).collect();
        let packages = |name| {
            let linux = Linux::parse(name).unwrap();
            newest(&names, linux).map(|(_, packages)| packages.join(" "))
        };
        assert_eq!(packages("6.1").unwrap(), "linux-image-6.1.0-50-amd64");
        assert_eq!(
            packages("7.3").unwrap(),
            "linux-image-7.3.8+deb13-amd64 linux-modules-7.3.8+deb13-amd64"
        );
        assert_eq!(packages("6.18"), None);
        assert_eq!(
            packages("6.12-arm64").unwrap(),
            "linux-image-6.12.9+deb13-arm64"
        );
        assert_eq!(
            packages("6.12-arm64-16k").unwrap(),
            "linux-image-6.12.9+deb13-arm64-16k"
        );
    }
}
