//! The examples in the documents for users, for tests that try them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A block of code in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Example {
    /// Such as `yaml` or `console`.
    pub language: String,
    pub text: String,
}

impl Example {
    /// Whether it has Kubernetes objects.
    pub fn is_manifest(&self) -> bool {
        self.language == "yaml"
            && self
                .text
                .lines()
                .any(|line| line.starts_with("apiVersion:"))
    }
}

/// The root of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the examples of a document in `docs/`, in their order.
///
/// # Errors
/// If it cannot be read.
pub fn examples(name: &str) -> anyhow::Result<Vec<Example>> {
    let text = fs::read_to_string(repository().join("docs").join(name))
        .with_context(|| format!("cannot read docs/{name}"))?;
    let blocks = text
        .split("\n```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.split_once('\n'));
    Ok(blocks
        .map(|(language, text)| Example {
            language: language.to_owned(),
            text: format!("{text}\n"),
        })
        .collect())
}

/// Returns the manifests of all documents in `docs/`, each with the name of its document.
///
/// # Errors
/// If one cannot be read.
pub fn manifests() -> anyhow::Result<Vec<(String, String)>> {
    let mut manifests = Vec::new();
    for entry in fs::read_dir(repository().join("docs"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let found = examples(&name)?.into_iter().filter(Example::is_manifest);
            manifests.extend(found.map(|example| (name.clone(), example.text)));
        }
    }
    Ok(manifests)
}
