//! Lists the third-party software in the released binaries, for the SBOM and the licence notices.
//!
//! The binaries contain crates, the npm packages of the service map, and the statically linked
//! standard libraries of Rust and C. Software that only runs during the build is not listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    architecture::{Architecture, Compiler},
    cargo, process,
    programs::{self, Binaries},
    workspace::{self, VERSION},
};

/// The name of the file that lists all dependencies with their licences.
pub(crate) const THIRD_PARTY_LICENSES: &str = "THIRD-PARTY-LICENSES.txt";

/// The npm package that bundles the service map, and is not part of the bundle.
const BUNDLER: &str = "esbuild";
/// The targets for which the release workflow builds `clusterctl` on macOS.
const MACOS_TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-apple-darwin"];
/// The licence of glibc, where Debian keeps it.
const LGPL_TEXT: &str = "/usr/share/common-licenses/LGPL-2.1";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Dependency {
    /// The type in the package URL (purl specification): `cargo`, `npm` or `generic`.
    ecosystem: &'static str,
    name: String,
    version: String,
    /// An SPDX licence expression.
    license: String,
    license_texts: BTreeSet<String>,
}

impl Dependency {
    fn package_url(&self) -> String {
        let name = self.name.replace('@', "%40");
        let version = self.version.replace('+', "%2B");
        format!("pkg:{}/{name}@{version}", self.ecosystem)
    }
}

/// Writes the licences of all dependencies to a file in `folder`, and makes that file accompany the
/// programs of each platform. Returns the dependencies.
pub(crate) fn attach_licenses(
    platforms: &mut [Binaries],
    folder: &Path,
) -> anyhow::Result<BTreeSet<Dependency>> {
    let dependencies = collect(platforms)?;

    let file = folder.join(THIRD_PARTY_LICENSES);
    fs::write(&file, licenses(&dependencies)?)
        .with_context(|| format!("cannot write {}", file.display()))?;
    for binaries in platforms {
        binaries.license_files.push(file.clone());
    }
    Ok(dependencies)
}

fn collect(platforms: &[Binaries]) -> anyhow::Result<BTreeSet<Dependency>> {
    let manifest = workspace::root().join("Cargo.toml");

    let mut dependencies = BTreeSet::new();
    for binaries in platforms {
        let target = binaries.architecture.rust_target();
        dependencies.extend(crates(&manifest, &programs::PACKAGES, &target)?);
        dependencies.extend(standard_libraries(binaries.architecture)?);
    }
    for target in MACOS_TARGETS {
        dependencies.extend(crates(&manifest, &["clusterctl"], target)?);
    }

    let bpf_manifest = workspace::bpf_programs_manifest();
    dependencies.extend(crates(
        &bpf_manifest,
        &["landbridge-bpf-programs"],
        "bpfel-unknown-none",
    )?);

    let npm_lock = fs::read_to_string(workspace::root().join("clusterctl/map/package-lock.json"))?;
    let npm_folder = npm_folder(platforms, &npm_lock)?;
    dependencies.extend(npm_packages(&npm_lock, |path| {
        license_texts(&npm_folder.join(path))
    })?);
    Ok(dependencies)
}

/// Returns the third-party crates that are linked into the given packages.
fn crates(manifest: &Path, packages: &[&str], target: &str) -> anyhow::Result<Vec<Dependency>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Crate>,
    }

    #[derive(Deserialize)]
    struct Crate {
        name: String,
        version: String,
        license: Option<String>,
        /// `None` for the crates of Landbridge.
        source: Option<String>,
        manifest_path: PathBuf,
    }

    let cargo_output = |arguments: &[&str]| {
        let mut command = cargo::cargo();
        command
            .args(arguments)
            .args(["--quiet", "--locked", "--manifest-path"])
            .arg(manifest);
        process::run_quietly(&mut command)
    };

    // `cargo metadata` has the licences, but only `cargo tree` resolves features as a build does.
    let mut tree_arguments = vec![
        "tree",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--target",
        target,
    ];
    tree_arguments.extend(packages.iter().flat_map(|package| ["--package", package]));
    let tree = cargo_output(&tree_arguments)?;
    let linked: BTreeSet<Vec<&str>> = tree
        .lines()
        .map(|line| line.split(' ').take(2).collect())
        .collect();

    let metadata = cargo_output(&[
        "metadata",
        "--format-version=1",
        "--filter-platform",
        target,
    ])?;
    let metadata: Metadata =
        serde_json::from_str(&metadata).context("cannot parse the output of cargo metadata")?;

    let mut dependencies = Vec::new();
    for package in metadata.packages {
        let tree_entry = [package.name.as_str(), &format!("v{}", package.version)];
        if package.source.is_none() || !linked.contains(&tree_entry[..]) {
            continue;
        }

        let license = package
            .license
            .with_context(|| format!("the crate {} declares no licence", package.name))?;
        dependencies.push(Dependency {
            ecosystem: "cargo",
            name: package.name,
            version: package.version,
            // Old crates separate alternatives with a slash, which SPDX does not allow.
            license: license
                .split('/')
                .map(str::trim)
                .collect::<Vec<_>>()
                .join(" OR "),
            license_texts: license_texts(&package.manifest_path.with_file_name(""))?,
        });
    }
    Ok(dependencies)
}

/// Returns the folder in which the build script of the service map has installed the npm packages
/// of `lock_file`.
fn npm_folder(platforms: &[Binaries], lock_file: &str) -> anyhow::Result<PathBuf> {
    let has_packages = |folder: &PathBuf| {
        fs::read_to_string(folder.join("package-lock.json"))
            .is_ok_and(|installed| installed == lock_file)
    };

    platforms
        .iter()
        .map(|binaries| binaries.build_scripts_dir().join("landbridge-map"))
        .filter_map(|builds| fs::read_dir(builds).ok())
        .flatten()
        .flatten()
        .map(|entry| entry.path().join("out/source"))
        .find(has_packages)
        .context("the service map was not built: install Node.js, then build again")
}

/// Returns the npm packages that are bundled into the service map, from its `package-lock.json`.
/// `read_licenses` gets the path of a package, such as `node_modules/react`.
fn npm_packages(
    lock_file: &str,
    read_licenses: impl Fn(&str) -> anyhow::Result<BTreeSet<String>>,
) -> anyhow::Result<Vec<Dependency>> {
    #[derive(Deserialize)]
    struct LockFile {
        packages: BTreeMap<String, Package>,
    }

    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Package {
        version: String,
        license: String,
        dev: bool,
        optional: bool,
        dev_optional: bool,
    }

    let lock_file: LockFile =
        serde_json::from_str(lock_file).context("cannot parse package-lock.json")?;

    let mut dependencies = Vec::new();
    for (path, package) in lock_file.packages {
        // The map itself has an empty path.
        let Some((_, name)) = path.rsplit_once("node_modules/") else {
            continue;
        };

        let is_build_tool =
            package.dev || package.optional || package.dev_optional || name == BUNDLER;
        if !is_build_tool && !name.starts_with("@types/") {
            dependencies.push(Dependency {
                ecosystem: "npm",
                name: name.to_owned(),
                version: package.version,
                license: package.license,
                license_texts: read_licenses(&path)?,
            });
        }
    }
    Ok(dependencies)
}

/// Returns the standard libraries of the compilers for an architecture.
fn standard_libraries(architecture: Architecture) -> anyhow::Result<[Dependency; 2]> {
    // Many crates supply the texts of the same licences that Rust has.
    let rust = Dependency {
        ecosystem: "generic",
        name: "rust-std".to_owned(),
        version: Compiler::version()?,
        license: "MIT OR Apache-2.0".to_owned(),
        license_texts: BTreeSet::new(),
    };

    let lgpl = fs::read_to_string(LGPL_TEXT).with_context(|| {
        format!("cannot read {LGPL_TEXT}: build the release on Debian or Ubuntu")
    })?;
    let glibc = Dependency {
        ecosystem: "generic",
        name: "glibc".to_owned(),
        version: glibc_version(architecture)?,
        license: "LGPL-2.1-or-later".to_owned(),
        license_texts: BTreeSet::from([lgpl]),
    };
    Ok([rust, glibc])
}

/// Asks the C compiler for the version of its C library, such as `2.36`.
fn glibc_version(architecture: Architecture) -> anyhow::Result<String> {
    let mut preprocessor = Command::new(architecture.tool("gcc"));
    preprocessor.args([
        "-E",
        "-dM",
        "-include",
        "features.h",
        "-x",
        "c",
        "/dev/null",
    ]);
    let macros = process::run_quietly(&mut preprocessor)?;

    let value_of = |name: &str| {
        let definition = format!("#define {name} ");
        macros
            .lines()
            .find_map(|line| line.strip_prefix(&definition))
            .with_context(|| format!("the C library does not define {name}"))
    };
    Ok(format!(
        "{}.{}",
        value_of("__GLIBC__")?,
        value_of("__GLIBC_MINOR__")?
    ))
}

/// Returns the software bill of materials, in the JSON format of `CycloneDX` 1.5. It has neither a
/// timestamp nor a serial number, so that it is reproducible.
pub(crate) fn sbom(dependencies: &BTreeSet<Dependency>) -> Value {
    let component = |dependency: &Dependency| {
        json!({
            "type": "library",
            "bom-ref": dependency.package_url(),
            "purl": dependency.package_url(),
            "name": dependency.name,
            "version": dependency.version,
            "licenses": [{"expression": dependency.license}],
        })
    };

    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": {
                "type": "application",
                "name": "landbridge",
                "version": VERSION,
                "licenses": [{"expression": env!("CARGO_PKG_LICENSE")}],
            },
        },
        "components": dependencies.iter().map(component).collect::<Vec<_>>(),
    })
}

/// Returns a list of the dependencies, followed by their licence files. Each distinct text appears
/// once.
fn licenses(dependencies: &BTreeSet<Dependency>) -> anyhow::Result<String> {
    let mut document = "The programs of Landbridge contain the following software.\n\n".to_owned();
    let mut names_by_text: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();

    for dependency in dependencies {
        writeln!(
            document,
            "{} {}: {}",
            dependency.name, dependency.version, dependency.license
        )?;
        for text in &dependency.license_texts {
            names_by_text
                .entry(text)
                .or_default()
                .insert(&dependency.name);
        }
    }

    for (text, names) in names_by_text {
        let names = Vec::from_iter(names).join(", ");
        writeln!(document, "\n======== {names}\n\n{}", text.trim_end())?;
    }
    Ok(document)
}

/// Reads the licence and notice files in the top folder of a package.
fn license_texts(sources: &Path) -> anyhow::Result<BTreeSet<String>> {
    const PREFIXES: [&str; 5] = ["COPYING", "COPYRIGHT", "LICENCE", "LICENSE", "NOTICE"];

    let mut texts = BTreeSet::new();
    for entry in
        fs::read_dir(sources).with_context(|| format!("cannot read {}", sources.display()))?
    {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.path().is_file() && PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            texts.insert(String::from_utf8_lossy(&fs::read(entry.path())?).into_owned());
        }
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bundled_npm_packages_are_listed() {
        let lock_file = json!({"packages": {
            "": {"name": "landbridge-map"},
            "node_modules/@xyflow/react": {"version": "12.0.0", "license": "MIT"},
            "node_modules/@xyflow/react/node_modules/zustand": {"version": "4.0.0+1", "license": "MIT"},
            "node_modules/@types/d3-zoom": {"version": "3.0.0", "license": "MIT"},
            "node_modules/@esbuild/linux-x64": {"version": "0.28.0", "optional": true},
            "node_modules/esbuild": {"version": "0.28.0"},
            "node_modules/typescript": {"version": "5.9.0", "dev": true},
        }});

        let packages = npm_packages(&lock_file.to_string(), |_| Ok(BTreeSet::new())).unwrap();
        let urls: Vec<String> = packages.iter().map(Dependency::package_url).collect();
        assert_eq!(
            urls,
            [
                "pkg:npm/%40xyflow/react@12.0.0",
                "pkg:npm/zustand@4.0.0%2B1"
            ]
        );
    }
}
