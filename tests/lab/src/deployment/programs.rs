//! Finds the programs of Landbridge.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::DeploymentError;

/// A folder with the programs of one build.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Programs {
    folder: PathBuf,
}

impl Programs {
    /// # Errors
    /// [`DeploymentError::NoProgram`] for the first missing program.
    pub fn in_folder(folder: impl Into<PathBuf>) -> Result<Self, DeploymentError> {
        let programs = Self {
            folder: folder.into(),
        };
        for program in [
            programs.apiserver(),
            programs.agent(),
            programs.cni(),
            programs.clusterctl(),
        ] {
            if !program.is_file() {
                return Err(DeploymentError::NoProgram(program));
            }
        }
        Ok(programs)
    }

    /// Finds the programs of the same build as the running one, which may be a test.
    ///
    /// # Errors
    /// [`DeploymentError::NoProgram`] if one of them is missing.
    pub fn beside_this() -> Result<Self, DeploymentError> {
        let this = env::current_exe()
            .map_err(DeploymentError::file("find", Path::new("/proc/self/exe")))?;
        let folder = this.parent().unwrap_or(Path::new("/"));

        // Cargo puts a test into `build/<crate>/<hash>/out`, below the folder of the programs.
        let folder = if folder.ends_with("out") {
            folder.ancestors().nth(4).unwrap_or(folder)
        } else {
            folder
        };
        Self::in_folder(folder)
    }

    pub fn apiserver(&self) -> PathBuf {
        self.folder.join("landbridge-apiserver")
    }

    pub fn agent(&self) -> PathBuf {
        self.folder.join("landbridge-agent")
    }

    pub fn cni(&self) -> PathBuf {
        self.folder.join("landbridge-cni")
    }

    pub fn kvstore(&self) -> PathBuf {
        self.folder.join("landbridge-kvstore")
    }

    /// The folder with all of them.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn clusterctl(&self) -> PathBuf {
        self.folder.join("clusterctl")
    }

    /// Validates a folder of manifests with `landbridge-apiserver check`.
    ///
    /// # Errors
    /// [`DeploymentError::Failed`] with the position of every mistake.
    pub fn check_manifests(&self, folder: &Path) -> Result<(), DeploymentError> {
        let mut check = Command::new(self.apiserver());
        check.args(["check", "--manifests"]).arg(folder);
        run_to_end(
            &format!("checking the manifests in {}", folder.display()),
            &mut check,
        )
        .map(drop)
    }

    /// Finds the command of a container: one of these programs, or else one in the `PATH`.
    pub(super) fn find(&self, name: &str) -> PathBuf {
        let program = self.folder.join(name);
        if program.is_file() {
            program
        } else {
            PathBuf::from(name)
        }
    }
}

pub(crate) fn run_to_end(name: &str, command: &mut Command) -> Result<Vec<u8>, DeploymentError> {
    let output = command.output().map_err(DeploymentError::file(
        "run",
        Path::new(command.get_program()),
    ))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let text = [output.stdout, output.stderr].concat();
    Err(DeploymentError::Failed {
        program: name.to_owned(),
        output: String::from_utf8_lossy(&text).trim_end().to_owned(),
    })
}
