//! Builds the web page of `clusterctl ui` with Node.js, and embeds its files in the crate.
//!
//! If Node.js or the npm registry is unavailable, the crate is built without the page. Set
//! `LANDBRIDGE_REQUIRE_MAP` to make that an error.

use std::env;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCES: [&str; 4] = ["build.mjs", "package.json", "package-lock.json", "page"];
const REQUIRED: &str = "LANDBRIDGE_REQUIRE_MAP";

fn main() -> Result<(), String> {
    println!("cargo::rerun-if-env-changed={REQUIRED}");
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }

    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    let files = match build(&out) {
        Ok(files) => files,
        Err(error) if env::var_os(REQUIRED).is_some() => return Err(error),
        Err(error) => {
            println!("cargo::warning=clusterctl is built without its map: {error}");
            Vec::new()
        }
    };

    let mut code = "&[\n".to_owned();
    for file in files {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let file = file.to_string_lossy();
        writeln!(code, "    ({name:?}, include_bytes!({file:?})),")
            .map_err(|error| error.to_string())?;
    }
    code.push(']');
    fs::write(out.join("files.rs"), code).map_err(|error| error.to_string())
}

/// Builds the web page and returns its files. The build runs in cargo's output folder, because a
/// build script must not change the sources.
fn build(out: &Path) -> Result<Vec<PathBuf>, String> {
    let source = out.join("source");
    let page = out.join("page");

    // The npm packages in the output folder are reused, unless the lock file has changed.
    let lock = fs::read("package-lock.json").map_err(|error| error.to_string())?;
    let has_packages = source.join("node_modules").exists()
        && fs::read(source.join("package-lock.json")).is_ok_and(|installed| installed == lock);

    // Remove the files of the previous build, then copy the current sources.
    for folder in [source.join("page"), page.clone()] {
        let _ = fs::remove_dir_all(folder);
    }
    for path in SOURCES {
        copy(Path::new(path), &source.join(path))
            .map_err(|error| format!("cannot copy {path}: {error}"))?;
    }

    if !has_packages {
        install_packages(&source)?;
    }
    run(Command::new("node")
        .arg("build.mjs")
        .arg(&page)
        .current_dir(&source))?;

    let entries = fs::read_dir(&page).map_err(|error| format!("the page has no files: {error}"))?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    Ok(files)
}

/// Installs the npm packages from the lock file in `source`.
fn install_packages(source: &Path) -> Result<(), String> {
    let options = [
        "ci",
        "--omit=dev",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
        "--loglevel=error",
    ];
    let result = run(Command::new("npm").args(options).current_dir(source));
    if result.is_err() {
        // Remove the copy of the lock file, so that the next build tries to install the npm packages
        // again.
        let _ = fs::remove_file(source.join("package-lock.json"));
    }
    result
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        return fs::read_dir(from)?.try_for_each(|entry| {
            let entry = entry?;
            copy(&entry.path(), &to.join(entry.file_name()))
        });
    }
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    fs::copy(from, to).map(drop)
}

fn run(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| {
        format!(
            "cannot run {program} ({error}); install Node.js 26 or later with npm, then build again"
        )
    })?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr).replace('\n', "; ");
    Err(format!("{program} has failed: {}", text.trim()))
}
