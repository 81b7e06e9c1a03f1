//! The documents agree with the programs.

mod chart;
mod examples;
mod reference;

use std::path::{Path, PathBuf};
use std::{env, fs};

use landbridge_demo::guides::repository;
use landbridge_lab::Programs;
use regex::Regex;

/// `cargo xtask docs` sets it.
const WRITE_VARIABLE: &str = "LANDBRIDGE_WRITE_DOCS";

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

#[test]
fn generated_documents_are_current() {
    let programs = Programs::beside_this().unwrap();
    let generated = [
        (
            "reference/clusterctl.md",
            reference::commands(&programs.clusterctl(), &[]),
        ),
        (
            "reference/proxy.md",
            reference::commands(&programs.folder().join("landbridge-proxy"), &[]),
        ),
        (
            "reference/wireguard.md",
            reference::commands(&programs.folder().join("landbridge-wireguard"), &[]),
        ),
        (
            "reference/agent.md",
            reference::commands(&programs.agent(), &["monitor", "cleanup", "mount-bpffs"]),
        ),
        (
            "reference/apiserver.md",
            reference::commands(&programs.apiserver(), &[]),
        ),
        (
            "reference/kvstore.md",
            reference::flags(&programs.kvstore()),
        ),
        (
            "reference/chart-values.md",
            reference::chart_values(&read("deploy/chart/values.yaml")),
        ),
        (
            "reference/annotations.md",
            reference::annotations(&read("apiserver/objects/src/model/annotations.rs")),
        ),
        ("guarantees.md", landbridge_demo::matrix::document()),
        (
            "pictures/benchmarks.svg",
            chart::ratios(&read("docs/benchmarks.md")),
        ),
    ];
    for (name, text) in generated {
        let path = repository().join("docs").join(name);
        if env::var_os(WRITE_VARIABLE).is_some() {
            fs::write(&path, &text).unwrap();
        }
        assert!(
            fs::read_to_string(path).is_ok_and(|found| found == text),
            "docs/{name} is out of date: run `cargo xtask docs`"
        );
    }
}

#[test]
fn links_lead_to_files_and_headings() {
    let link = Regex::new(r"\]\(([^)#:]*)(?:#([^)]+))?\)").unwrap();
    let mut broken = Vec::new();
    for document in documents(&repository()) {
        for found in link.captures_iter(&fs::read_to_string(&document).unwrap()) {
            let target = if found[1].is_empty() {
                document.clone()
            } else {
                document.with_file_name(&found[1])
            };
            let has_heading = |anchor: regex::Match<'_>| {
                let text = fs::read_to_string(&target).unwrap_or_default();
                text.lines()
                    .any(|line| line.starts_with('#') && anchor_of(line) == anchor.as_str())
            };
            if !target.exists() || !found.get(2).is_none_or(has_heading) {
                broken.push(format!("{}: {}", document.display(), &found[0]));
            }
        }
    }
    assert_eq!(broken, [""; 0]);
}

#[test]
fn the_index_has_all_documents() {
    let (index, folder) = (read("docs/README.md"), repository().join("docs"));
    for document in documents(&folder) {
        let name = document.strip_prefix(&folder).unwrap().to_str().unwrap();
        let is_listed = index.contains(&format!("({name})"))
            || name == "README.md"
            || name.starts_with("decisions/");
        assert!(is_listed, "add {name} to docs/README.md");
    }
}

/// Returns the Markdown files in a folder and below it, except for those of builds.
fn documents(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        } else if path.is_dir()
            && !["target", "node_modules", ".git"]
                .iter()
                .any(|name| path.ends_with(name))
        {
            found.extend(documents(&path));
        }
    }
    found
}

/// Returns the anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let words = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    words
        .chars()
        .filter(|char| char.is_alphanumeric() || "-_".contains(*char))
        .collect()
}
