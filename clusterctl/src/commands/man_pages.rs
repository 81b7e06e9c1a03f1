//! `clusterctl man-pages`: generates the man pages that are shipped in packages.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::CommandFactory as _;

use crate::Args;

/// Generate a man page for each command
#[derive(clap::Args, Debug)]
pub(crate) struct ManPages {
    folder: PathBuf,
}

impl ManPages {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let context = || format!("cannot write to {}", self.folder.display());
        fs::create_dir_all(&self.folder).with_context(context)?;
        clap_mangen::generate_to(Args::command(), &self.folder).with_context(context)?;
        Ok(ExitCode::SUCCESS)
    }
}
