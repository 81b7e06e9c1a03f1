//! Writes OCI archives (OCI image specification, "Image Layout"), for the image and for the chart.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::archive;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// The folder in which an OCI archive is assembled. Each method that adds a blob returns the blob's
/// OCI descriptor.
pub(crate) struct Layout {
    folder: PathBuf,
}

impl Layout {
    pub(crate) fn create(folder: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir_all(folder.join("blobs/sha256"))?;
        Ok(Self { folder })
    }

    /// Moves a file into the archive.
    pub(crate) fn add_file(&self, file: &Path, media_type: &str) -> anyhow::Result<Value> {
        let digest = archive::sha256(file)?;
        let size = fs::metadata(file)?.len();
        fs::rename(file, self.folder.join("blobs/sha256").join(&digest))?;
        Ok(json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size}))
    }

    pub(crate) fn add_json(&self, value: &Value, media_type: &str) -> anyhow::Result<Value> {
        let file = self.folder.join("blob.json");
        fs::write(&file, value.to_string())?;
        self.add_file(&file, media_type)
    }

    /// Adds a manifest with a single layer.
    pub(crate) fn add_manifest(&self, config: &Value, layer: &Value) -> anyhow::Result<Value> {
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": config,
            "layers": [layer],
        });
        self.add_json(&manifest, MANIFEST_TYPE)
    }

    /// Adds an index of the manifests for several platforms.
    pub(crate) fn add_index(&self, manifests: &[Value]) -> anyhow::Result<Value> {
        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests});
        self.add_json(&index, INDEX_TYPE)
    }

    /// Writes the archive, with the manifest or index `entry` as its only content.
    pub(crate) fn finish(self, entry: &Value, destination: &Path) -> anyhow::Result<()> {
        let index = json!({"schemaVersion": 2, "manifests": [entry]});
        fs::write(self.folder.join("index.json"), index.to_string())?;

        let version = json!({"imageLayoutVersion": "1.0.0"});
        fs::write(self.folder.join("oci-layout"), version.to_string())?;
        archive::pack(&self.folder, &["."], destination)
    }
}
