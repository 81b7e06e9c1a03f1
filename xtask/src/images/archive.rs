//! Writes an OCI archive (OCI image specification, "Image Layout"). The output is reproducible: the
//! same binaries always produce the same archive.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use serde_json::{Value, json};

use super::{NAME, VERSION};
use crate::{architecture::Architecture, process};

/// Writes an OCI archive with one image per architecture. `images` holds the root filesystem of
/// each image, and `staging` is a folder for temporary files.
pub(super) fn write(
    images: &[(Architecture, PathBuf)],
    staging: &Path,
    archive: &Path,
) -> anyhow::Result<()> {
    let layout = Layout {
        folder: staging.join("layout"),
    };
    fs::create_dir_all(layout.folder.join("blobs/sha256"))?;

    let platforms = images
        .iter()
        .map(|(architecture, root)| layout.add_image(*architecture, root));
    let mut platforms = platforms.collect::<anyhow::Result<Vec<_>>>()?;

    // The archive has a single tagged entry, so wrap multiple architectures in an image index.
    let mut entry = if platforms.len() == 1 {
        platforms.remove(0)
    } else {
        let media_type = "application/vnd.oci.image.index.v1+json";
        layout.add_json(
            &json!({"schemaVersion": 2, "mediaType": media_type, "manifests": platforms}),
            media_type,
        )?
    };
    entry["annotations"] = json!({
        "io.containerd.image.name": format!("localhost/{NAME}:{VERSION}"),
        "org.opencontainers.image.ref.name": VERSION,
    });

    let index = json!({"schemaVersion": 2, "manifests": [entry]});
    fs::write(layout.folder.join("index.json"), index.to_string())?;
    fs::write(
        layout.folder.join("oci-layout"),
        json!({"imageLayoutVersion": "1.0.0"}).to_string(),
    )?;
    pack(&layout.folder, archive)
}

struct Layout {
    folder: PathBuf,
}

impl Layout {
    /// Adds the layer, config and manifest of a single-layer image with the root filesystem `root`.
    /// Returns the OCI descriptor of the manifest.
    fn add_image(&self, architecture: Architecture, root: &Path) -> anyhow::Result<Value> {
        let layer = root.with_extension("tar");
        pack(root, &layer)?;
        // The image config identifies a layer by its uncompressed digest, so hash before gzip runs.
        let diff_id = digest(&layer)?;
        process::run_quietly(
            Command::new("gzip")
                .args(["--no-name", "--fast"])
                .arg(&layer),
        )?;
        let layer = self.add(
            &layer.with_extension("tar.gz"),
            "application/vnd.oci.image.layer.v1.tar+gzip",
        )?;

        let platform = json!({"architecture": architecture.name(), "os": "linux"});
        let mut config = platform.clone();
        config["rootfs"] = json!({"type": "layers", "diff_ids": [format!("sha256:{diff_id}")]});
        config["config"] = json!({
            "Env": ["PATH=/usr/bin"],
            "Labels": {"org.opencontainers.image.version": VERSION},
        });

        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type,
            "config": self.add_json(&config, "application/vnd.oci.image.config.v1+json")?,
            "layers": [layer],
        });
        let mut descriptor = self.add_json(&manifest, media_type)?;
        descriptor["platform"] = platform;
        Ok(descriptor)
    }

    fn add_json(&self, value: &Value, media_type: &str) -> anyhow::Result<Value> {
        let file = self.folder.join("blob.json");
        fs::write(&file, value.to_string())?;
        self.add(&file, media_type)
    }

    /// Moves a file into the blob directory of the OCI archive, and returns the OCI descriptor of
    /// the blob.
    fn add(&self, file: &Path, media_type: &str) -> anyhow::Result<Value> {
        let digest = digest(file)?;
        let size = fs::metadata(file)?.len();
        fs::rename(file, self.folder.join("blobs/sha256").join(&digest))?;
        Ok(json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size}))
    }
}

/// Writes a folder's contents to a tar file, with fixed timestamps and owners for reproducibility.
fn pack(folder: &Path, archive: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.args([
        "--create",
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
    ]);
    tar.arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(folder)
        .arg(".");
    process::run_quietly(&mut tar)?;
    Ok(())
}

fn digest(file: &Path) -> anyhow::Result<String> {
    let output = process::run_quietly(Command::new("sha256sum").arg(file))?;
    Ok(output
        .split_whitespace()
        .next()
        .context("sha256sum prints a digest")?
        .to_owned())
}
