//! Creates archives and checksums. The same files always produce the same bytes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use crate::process;

/// How much time to spend on compression.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Compression {
    Fast,
    Best,
}

/// Writes entries of `folder` to a tar file, with fixed timestamps, owners and permissions. The
/// entry `.` is the whole folder.
pub(crate) fn pack(folder: &Path, entries: &[&str], archive: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--format=gnu", "--sort=name", "--mtime=@0"]);
    tar.args([
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--mode=u+rw,go=rX,a-s",
    ]);
    tar.arg("--file").arg(archive);
    tar.arg("--directory").arg(folder).args(entries);
    process::run_quietly(&mut tar)?;
    Ok(())
}

/// Replaces a file with its compressed form, and returns the new path, which ends in `.gz`.
fn gzip(file: &Path, compression: Compression) -> anyhow::Result<PathBuf> {
    let level = match compression {
        Compression::Fast => "--fast",
        Compression::Best => "--best",
    };
    process::run_quietly(Command::new("gzip").args(["--no-name", level]).arg(file))?;
    Ok(file.with_added_extension("gz"))
}

/// Replaces a file with its compressed form, and returns the new path, which ends in `.zst`.
pub(crate) fn zstd(file: &Path, compression: Compression) -> anyhow::Result<PathBuf> {
    let level: &[&str] = match compression {
        Compression::Fast => &["-1"],
        // This level searches the previous 128 MiB for matches, so the libraries that several
        // programs contain are mostly stored once. Decoders accept that window by default.
        Compression::Best => &["--ultra", "-22"],
    };

    let mut zstd = Command::new("zstd");
    zstd.args(["--quiet", "--rm", "--single-thread"])
        .args(level);
    process::run_quietly(zstd.arg(file))?;
    Ok(file.with_added_extension("zst"))
}

/// Like [`pack`], but compresses the archive.
pub(crate) fn pack_compressed(
    folder: &Path,
    entries: &[&str],
    archive: &Path,
    compression: Compression,
) -> anyhow::Result<()> {
    let uncompressed = archive.with_added_extension("tar");
    pack(folder, entries, &uncompressed)?;
    fs::rename(gzip(&uncompressed, compression)?, archive)
        .with_context(|| format!("cannot write {}", archive.display()))
}

/// Returns the SHA-256 digest of a file, in hexadecimal.
pub(crate) fn sha256(file: &Path) -> anyhow::Result<String> {
    let output = process::run_quietly(Command::new("sha256sum").arg("--zero").arg(file))?;
    let digest = output.split_whitespace().next();
    Ok(digest.context("sha256sum prints a digest")?.to_owned())
}
