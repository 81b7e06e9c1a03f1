//! The cache folder, which holds the software that `cargo xtask setup` does not install system-wide.
//!
//! ```text
//! <cache>/lock                       locked by the xtask process that changes the cache
//! <cache>/tools/bin/                 bpf-linker, cargo-deny, cargo-nextest
//! <cache>/peers/etcd-<version>/      Debian packages, unpacked: usr/bin/etcd{,ctl}
//! <cache>/peers/linux-<series>/      kernels for virtual machines
//! <cache>/.staging-*                 incomplete downloads and builds
//! ```
//!
//! Every download or build is created in a staging folder and then renamed, so a file that has its
//! final name is always complete.

use std::{
    env,
    ffi::OsString,
    fs::{self, File, TryLockError},
    io::{self, Read, Seek, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow};

/// The cache subfolder for the binaries of tools such as bpf-linker and cargo-nextest.
pub(crate) const TOOLS_BIN: &str = "tools/bin";

/// The cache subfolder for third-party software that tests and benchmarks run, such as etcd.
pub(crate) const PEERS: &str = "peers";

const STAGING_PREFIX: &str = ".staging-";

/// The cache folder for tools and third-party software. Changing its content requires
/// [`Cache::lock`].
pub(crate) struct Cache {
    dir: PathBuf,
}

impl Cache {
    /// Finds the cache: `$LANDBRIDGE_CACHE`, `$XDG_CACHE_HOME/landbridge` or `~/.cache/landbridge`.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let dir = find(|name| env::var_os(name));
        let dir = dir.ok_or_else(|| {
            anyhow!("cannot find a cache folder, because HOME is not set: set LANDBRIDGE_CACHE")
        })?;
        Ok(Self {
            dir: std::path::absolute(&dir)
                .with_context(|| format!("cache folder {}", dir.display()))?,
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn tools_bin(&self) -> PathBuf {
        self.dir.join(TOOLS_BIN)
    }

    pub(crate) fn peers(&self) -> PathBuf {
        self.dir.join(PEERS)
    }

    /// Takes the exclusive lock on the cache, and removes incomplete files left by killed processes.
    /// Waits if another xtask process holds the lock.
    pub(crate) fn lock(&self) -> anyhow::Result<LockedCache<'_>> {
        fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create the cache folder {}", self.dir.display()))?;

        let path = self.dir.join("lock");
        let context = || format!("cannot lock {}", path.display());
        let mut file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .with_context(context)?;
        acquire_lock(&mut file, &path).with_context(context)?;

        let locked = LockedCache {
            cache: self,
            _lock: file,
        };
        locked.remove_stale_staging()?;
        Ok(locked)
    }
}

/// Locks `file`, which was opened from `path`, and writes this process's ID into it. If the file is
/// already locked, prints which process holds the lock and waits.
fn acquire_lock(file: &mut File, path: &Path) -> io::Result<()> {
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder)?;
            let holder = match holder.trim() {
                "" => "another process".to_owned(),
                process => format!("process {process}"),
            };
            println!(
                "setup: waiting for {holder}, which has locked {}",
                path.display()
            );
            file.lock()?;
        }
        Err(TryLockError::Error(error)) => return Err(error),
    }

    file.set_len(0)?;
    file.rewind()?;
    writeln!(file, "{}", std::process::id())
}

fn find(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let folder = |name: &str| {
        variable(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    folder("LANDBRIDGE_CACHE")
        .or_else(|| folder("XDG_CACHE_HOME").map(|dir| dir.join("landbridge")))
        .or_else(|| folder("HOME").map(|dir| dir.join(".cache/landbridge")))
}

/// The locked cache. Dropping this releases the lock.
pub(crate) struct LockedCache<'a> {
    cache: &'a Cache,
    _lock: File,
}

impl LockedCache<'_> {
    /// Creates an empty temporary folder for a download or build. Dropping the result removes it.
    ///
    /// The folder name contains the process ID, because a child of a killed xtask process may still
    /// be writing to that process's folder.
    pub(crate) fn staging(&self, purpose: &str) -> anyhow::Result<Staging> {
        let path = self
            .cache
            .dir
            .join(format!("{STAGING_PREFIX}{purpose}-{}", std::process::id()));
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Staging { path })
    }

    /// Moves a complete file or folder from a staging folder to `place` in the cache. Returns its new path.
    pub(crate) fn publish(&self, staged: &Path, place: &Path) -> anyhow::Result<PathBuf> {
        let place = self.cache.dir.join(place);
        let context = || format!("cannot move {} to {}", staged.display(), place.display());
        if let Some(parent) = place.parent() {
            fs::create_dir_all(parent).with_context(context)?;
        }
        if place.is_dir() {
            fs::remove_dir_all(&place).with_context(context)?;
        }
        fs::rename(staged, &place).with_context(context)?;
        Ok(place)
    }

    /// Removes the staging folders in which killed processes left incomplete downloads and builds.
    /// No other process uses a staging folder while the cache is locked.
    fn remove_stale_staging(&self) -> anyhow::Result<()> {
        let dir = &self.cache.dir;
        let entries =
            fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
        for entry in entries.flatten() {
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(STAGING_PREFIX)
            {
                let stale = entry.path();
                fs::remove_dir_all(&stale)
                    .with_context(|| format!("cannot remove {}", stale.display()))?;
            }
        }
        Ok(())
    }
}

/// A folder for incomplete downloads and builds.
pub(crate) struct Staging {
    path: PathBuf,
}

impl Staging {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Ignore errors, because the next process that locks the cache removes leftover folders.
        let _ = fs::remove_dir_all(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_with(variables: &[(&str, &str)]) -> Option<PathBuf> {
        find(|name| {
            variables
                .iter()
                .find(|(n, _)| *n == name)
                .map(|(_, value)| value.into())
        })
    }

    #[test]
    fn the_most_specific_variable_wins() {
        let home = ("HOME", "/home/ada");
        let xdg = ("XDG_CACHE_HOME", "/big");
        assert_eq!(
            find_with(&[home]),
            Some("/home/ada/.cache/landbridge".into())
        );
        assert_eq!(find_with(&[home, xdg]), Some("/big/landbridge".into()));
        assert_eq!(
            find_with(&[home, xdg, ("LANDBRIDGE_CACHE", "/here")]),
            Some("/here".into())
        );
        assert_eq!(
            find_with(&[home, ("XDG_CACHE_HOME", "")]),
            Some("/home/ada/.cache/landbridge".into())
        );
        assert_eq!(find_with(&[]), None);
    }
}
