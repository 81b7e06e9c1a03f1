//! `cargo xtask docs`: updates the generated parts of `docs/`, and `examples/`, by running the tests that produce
//! them. In a normal test run, these tests only check that the files are up to date.

use std::{env, fs, process::Command};

use anyhow::{Context, ensure};

use crate::workspace;

/// The screenshots that the browser test takes, each with its file name in `docs/pictures`.
const PICTURES: [(&str, &str); 2] = [
    ("demo-light.png", "map.png"),
    ("drill-light.png", "drill.png"),
];

/// Generate the command, chart value and annotation references, the guarantees page, the
/// benchmark chart and the examples
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also take screenshots of the map and of a drill report. Requires root
    #[arg(long)]
    pictures: bool,
}

/// Regenerates the documentation by running its tests in write mode. With `--pictures`, also runs
/// the browser tests and copies their screenshots to `docs/pictures`.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let screenshots = workspace::target_dir().join("screenshots");
    fs::create_dir_all(&screenshots)
        .with_context(|| format!("cannot create {}", screenshots.display()))?;

    let mut tests = Command::new(env::current_exe()?);
    tests
        .args([
            "test",
            "documents::generated_",
            "documents::examples::generated_",
        ])
        .env("LANDBRIDGE_WRITE_DOCS", "1");
    if args.pictures {
        tests
            .args(["--full", "browser"])
            .env("LANDBRIDGE_SCREENSHOTS", &screenshots);
    }
    ensure!(
        tests.status()?.success(),
        "the tests that write the documents have failed"
    );

    if !args.pictures {
        return Ok(());
    }
    for (screenshot, name) in PICTURES {
        let copied = fs::copy(
            screenshots.join(screenshot),
            workspace::root().join("docs/pictures").join(name),
        );
        copied.with_context(|| format!("no screenshot {screenshot}: run the command as root"))?;
    }
    Ok(())
}
