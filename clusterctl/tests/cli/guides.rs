//! The guides, step by step, in the clusters of `clusterctl demo up`.
//!
//! A manifest that begins with `# In cluster b` or `# In every cluster` is applied there. Each command of a `console` block has to
//! print the line below it, up to a `…`.

use std::fs;
use std::path::Path;

use landbridge_demo::guides::examples;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;
use serde_json::Value;

use crate::journeys::Playground;

#[test]
fn the_guides_to_services_and_policies_work_in_the_demo() {
    follow_in_one_demo(&["global-services.md", "policies.md"]);
}

#[test]
fn the_guide_to_admin_policies_works_in_the_demo() {
    follow_in_one_demo(&["admin-policies.md"]);
}

fn follow_in_one_demo(guides: &[&str]) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let user = Playground::new();
    user.up();
    assert_eq!(user.run(&["connect", "a", "b"]).0, 0);
    for guide in guides {
        let (mut applied, mut commands) = (0, 0);
        for example in examples(guide).unwrap() {
            let clusters: &[&str] = match example.text.lines().next() {
                Some("# In every cluster") => &["a", "b"],
                Some(line) => &Vec::from_iter(line.strip_prefix("# In cluster ")),
                None => &[],
            };
            for cluster in clusters {
                apply(
                    &user
                        .config()
                        .with_file_name(format!("hosts/{cluster}1/manifests")),
                    &example.text,
                );
                applied += 1;
            }
            for step in example
                .text
                .split("$ clusterctl ")
                .skip(1)
                .filter(|_| example.language == "console")
            {
                let [command, expected, ..] = step.lines().collect::<Vec<_>>()[..] else {
                    panic!("{step}")
                };
                let expected = expected.trim_end_matches(['…', ' ']);
                wait_until(
                    &format!("{guide}: clusterctl {command} to print {expected}"),
                    || {
                        let (_, text) = user.run(&command.split(' ').collect::<Vec<_>>());
                        text.starts_with(expected).then_some(()).ok_or(text)
                    },
                );
                commands += 1;
            }
        }
        assert!(applied > 0 && commands > 0, "{guide} has no steps");
    }
}

/// Writes a manifest to the file that has its object, or to a new one.
fn apply(folder: &Path, manifest: &str) {
    let name = |text: &str| {
        let object: Value = serde_saphyr::from_str(text).unwrap_or_default();
        format!("{}-{}", object["kind"], object["metadata"]["name"]).replace('"', "")
    };
    let mut files = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let known = files.find(|file| name(&fs::read_to_string(file).unwrap()) == name(manifest));
    let file = known.unwrap_or_else(|| folder.join(name(manifest) + ".yaml"));
    fs::write(file.with_extension("draft"), manifest).unwrap();
    fs::rename(file.with_extension("draft"), file).unwrap();
}
