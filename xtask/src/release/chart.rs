//! Packages the Helm chart. Helm itself is not used, because its archives have the current time.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use serde_json::{Map, Value};

use crate::{
    archive::{self, Compression},
    oci::Layout,
    process,
    registry::Registry,
    workspace,
};

/// The folder of the chart inside its archive, which Helm expects to be the chart's name.
const CHART_NAME: &str = "landbridge";

fn source_folder() -> PathBuf {
    workspace::root().join("deploy/chart")
}

/// Writes the chart to `destination`, with the image in `registry` as its default.
pub(super) fn package(
    registry: &Registry,
    scratch: &Path,
    destination: &Path,
) -> anyhow::Result<()> {
    // The chart's CRDs are symbolic links to files outside the chart.
    let chart = scratch.join(CHART_NAME);
    let mut copy = Command::new("cp");
    copy.args(["--recursive", "--dereference"])
        .arg(source_folder())
        .arg(&chart);
    process::run_quietly(&mut copy)?;

    let values_path = chart.join("values.yaml");
    let values = fs::read_to_string(&values_path)?;
    let local_repository = Registry::default().image_repository();
    ensure!(
        values.contains(&local_repository),
        "the chart's values.yaml no longer has the image {local_repository}"
    );
    fs::write(
        values_path,
        values.replace(&local_repository, &registry.image_repository()),
    )?;

    archive::pack_compressed(scratch, &[CHART_NAME], destination, Compression::Best)
}

/// Wraps a packaged chart in an OCI archive, as `helm push` would upload it ("Use OCI-based
/// registries" in Helm's documentation). Returns the path of the archive.
pub(super) fn to_oci_archive(packaged_chart: &Path, scratch: &Path) -> anyhow::Result<PathBuf> {
    let layout = Layout::create(scratch.join("chart-layout"))?;

    let layer = scratch.join("chart.tgz");
    fs::copy(packaged_chart, &layer)?;
    let layer = layout.add_file(
        &layer,
        "application/vnd.cncf.helm.chart.content.v1.tar+gzip",
    )?;

    let metadata = metadata(&fs::read_to_string(source_folder().join("Chart.yaml"))?)?;
    let config = layout.add_json(&metadata, "application/vnd.cncf.helm.config.v1+json")?;

    let manifest = layout.add_manifest(&config, &layer)?;
    let destination = scratch.join("chart.tar");
    layout.finish(&manifest, &destination)?;
    Ok(destination)
}

/// Converts `Chart.yaml` to JSON. The file has only lines of the form `name: text`.
fn metadata(chart_yaml: &str) -> anyhow::Result<Value> {
    let mut fields = Map::new();
    for line in chart_yaml.lines() {
        let (name, text) = line
            .split_once(": ")
            .filter(|(name, _)| name.chars().all(char::is_alphabetic))
            .with_context(|| {
                format!("Chart.yaml has the line {line:?}, but only `name: text` is supported")
            })?;
        fields.insert(name.to_owned(), text.trim_matches('"').into());
    }
    Ok(fields.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_of_the_chart_can_be_converted() {
        let chart_yaml = fs::read_to_string(source_folder().join("Chart.yaml")).unwrap();
        let converted = metadata(&chart_yaml).unwrap();
        assert_eq!(converted["name"], CHART_NAME);
        assert_eq!(converted["version"], workspace::VERSION);

        assert!(metadata("annotations:\n  a: b\n").is_err());
    }
}
