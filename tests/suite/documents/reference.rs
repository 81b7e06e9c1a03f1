//! Writes the pages of `docs/reference/`.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use regex::Regex;

fn header(title: &str, source: &str) -> String {
    format!("<!-- `cargo xtask docs` generates this page from {source}. -->\n# {title}\n")
}

fn name(program: &Path) -> &str {
    program.file_name().unwrap().to_str().unwrap()
}

fn help(program: &Path, words: &[&str], flag: &str) -> String {
    let output = Command::new(program)
        .args(words)
        .arg(flag)
        .env_clear()
        .output()
        .unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    text.lines()
        .map(str::trim_end)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The page of a program without subcommands.
pub(super) fn flags(program: &Path) -> String {
    format!(
        "{}\n```text\n{}\n```\n",
        header(name(program), "`--help`"),
        help(program, &[], "--help")
    )
}

/// The page of a program with all its subcommands. `unlisted`: those that its help does not list as such.
pub(super) fn commands(program: &Path, unlisted: &[&str]) -> String {
    let mut page = header(name(program), "`--help`");
    page.push_str("\n`--help` explains some flags in more detail.\n");
    command(&mut page, program, &[]);
    for word in unlisted {
        command(&mut page, program, &[word]);
    }
    page
}

fn command(page: &mut String, program: &Path, words: &[&str]) {
    let (long, short) = (help(program, words, "--help"), help(program, words, "-h"));
    let description = long
        .split_once("Usage:")
        .unwrap()
        .0
        .trim()
        .replace('<', "\\<");
    let usage = &short[short.find("Usage:").unwrap()..];
    if !words.is_empty() {
        writeln!(page, "\n## {} {}", name(program), words.join(" ")).unwrap();
    }
    writeln!(page, "\n{description}\n\n```text\n{usage}\n```").unwrap();
    let listed = usage
        .split("\n\n")
        .filter_map(|section| section.split_once(":\n"))
        .filter(|(heading, _)| heading.to_lowercase().ends_with("commands"))
        .flat_map(|(_, list)| list.lines());
    for word in listed.filter_map(|line| line.split_whitespace().next()) {
        if word != "help" && word != name(program) {
            command(page, program, &[words, &[word]].concat());
        }
    }
}

/// A table of the values in `values.yaml`, each with the comment above it.
pub(super) fn chart_values(values: &str) -> String {
    let mut page = header("Chart values", "deploy/chart/values.yaml");
    page.push_str(
        "\nSet them with `--set` or `--values` of `clusterctl install`, `clusterctl upgrade` or Helm.\n\n\
         | value | default | meaning |\n|---|---|---|\n",
    );
    let (mut path, mut comment) = (Vec::new(), Vec::new());
    for line in values.lines() {
        let text = line.trim_start();
        if let Some(words) = text.strip_prefix("# ") {
            comment.push(words);
            continue;
        }
        if let Some((key, default)) = text.split_once(':') {
            path.truncate((line.len() - text.len()) / 2);
            path.push(key);
            let default = if default.is_empty() {
                String::new()
            } else {
                format!("`{}`", default.trim())
            };
            if !default.is_empty() || !comment.is_empty() {
                writeln!(
                    page,
                    "| `{}` | {default} | {} |",
                    path.join("."),
                    comment.join(" ")
                )
                .unwrap();
            }
        }
        comment.clear();
    }
    page
}

/// A table of the constants in `annotations.rs`.
pub(super) fn annotations(source: &str) -> String {
    let mut page = header("Annotations", "apiserver/objects/src/model/annotations.rs");
    page.push_str(
        "\n[Global services](../global-services.md) and [failover](../failover.md) have examples. Further names in a row mean \
         the same.\n\n| of | annotation | meaning |\n|---|---|---|\n",
    );
    let constant = Regex::new(r"/// (\w+): (.*)\npub const [^=]+=([^;]+);").unwrap();
    let constants: Vec<_> = constant.captures_iter(source).collect();
    assert_eq!(
        constants.len(),
        source.matches(" const ").count(),
        "each needs one line of comment: `/// Kind: meaning`"
    );
    for found in constants {
        let names: Vec<_> = found[3].split('"').skip(1).step_by(2).collect();
        writeln!(
            page,
            "| {} | `{}` | {} |",
            &found[1],
            names.join("`<br>`"),
            &found[2]
        )
        .unwrap();
    }
    page
}
