//! Makes container images from programs of this machine, so that nodes need no registry.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::write;
use crate::deployment::run_to_end;
use crate::record::make_folder;
use crate::{DeploymentError, requirement};

/// The name of the image. Its default command sleeps.
pub const BUSYBOX_IMAGE: &str = "landbridge.test/busybox:1";
/// From Debian's package `busybox-static`. The image contains no C library.
pub(crate) const BUSYBOX: &str = "/usr/bin/busybox";

/// A container image. All images of an archive contain the same files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerImage {
    /// As a pod names it, for example `landbridge.test/busybox:1`.
    pub name: String,
    pub entrypoint: Vec<String>,
    /// Arguments of the entrypoint, unless a pod has others.
    pub command: Vec<String>,
}

/// Writes [`BUSYBOX_IMAGE`].
pub(super) fn write_busybox(archive: &Path) -> Result<(), DeploymentError> {
    let root = archive.with_extension("root");
    install_busybox(&root)?;
    let command = ["sleep", "2147483647"].map(str::to_owned).to_vec();
    let image = ContainerImage {
        name: BUSYBOX_IMAGE.to_owned(),
        command,
        ..ContainerImage::default()
    };
    write_images(&root, &[image], archive)?;
    fs::remove_dir_all(&root).map_err(DeploymentError::file("remove", &root))
}

/// Creates a root folder that contains busybox and a link for each of its programs.
///
/// # Errors
/// [`DeploymentError`] if busybox is not installed, or the folder cannot be written.
pub fn install_busybox(root: &Path) -> Result<(), DeploymentError> {
    for folder in ["usr/bin", "bin", "etc", "tmp"] {
        make_folder(&root.join(folder))?;
    }
    // Pods that do not run as root need them, too.
    for folder in ["", "usr", "usr/bin", "bin", "etc"].map(|folder| root.join(folder)) {
        fs::set_permissions(&folder, Permissions::from_mode(0o755))
            .map_err(DeploymentError::file("change the mode of", &folder))?;
    }

    write(&root.join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\n")?;
    let copy = root.join(&BUSYBOX[1..]);
    fs::copy(BUSYBOX, &copy).map_err(DeploymentError::file("copy", Path::new(BUSYBOX)))?;
    run_to_end(
        "busybox --install",
        Command::new(BUSYBOX)
            .args(["--install", "-s"])
            .arg(root.join("bin")),
    )
    .map(drop)
}

/// Copies a program to `to` in the root folder of an image, with its libraries. A name is searched in the `PATH`.
///
/// # Errors
/// [`DeploymentError`] if it does not exist, or the folder cannot be written.
pub fn install_program(
    root: &Path,
    program: impl AsRef<Path>,
    to: &str,
) -> Result<(), DeploymentError> {
    let program = program.as_ref();
    let program = program
        .to_str()
        .and_then(requirement::in_path)
        .unwrap_or_else(|| program.to_owned());
    let copy = |from: &Path, to: &Path| {
        let to = root.join(to.strip_prefix("/").unwrap_or(to));
        make_folder(to.parent().unwrap_or(root))?;
        // It may be a link to busybox.
        let _ = fs::remove_file(&to);
        fs::copy(from, to)
            .map(drop)
            .map_err(DeploymentError::file("copy", from))
    };
    copy(&program, Path::new(to))?;
    // Lines such as `libc.so.6 => /lib/libc.so.6 (0x7f…)`. It fails for scripts and static programs.
    let list = run_to_end("ldd", Command::new("ldd").arg(&program)).unwrap_or_default();
    let list = String::from_utf8_lossy(&list);
    let paths = list.split_whitespace().filter(|word| word.starts_with('/'));
    let libraries: Vec<&Path> = paths.map(Path::new).collect();
    let libc = libraries.iter().find(|path| path.ends_with("libc.so.6"));

    for library in &libraries {
        copy(library, library)?;

        // Without `ld.so.cache`, the loader finds a library from an unusual folder only beside libc.
        if let (Some(libc), Some(name)) = (libc, library.file_name()) {
            copy(library, &libc.with_file_name(name))?;
        }
    }
    Ok(())
}

/// Writes images with the files in `root` to `archive`, in the format of `docker save`.
/// For this format, containerd completes short names as the kubelet does.
///
/// # Errors
/// [`DeploymentError`] if a file cannot be read or written.
pub fn write_images(
    root: &Path,
    images: &[ContainerImage],
    archive: &Path,
) -> Result<(), DeploymentError> {
    let folder = archive.with_extension("layout");
    make_folder(&folder)?;
    let layer = folder.join("layer.tar");
    pack(root, &layer)?;
    let layer = digest(&fs::read(&layer).map_err(DeploymentError::file("read", &layer))?);
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let mut manifests = Vec::new();
    for (index, image) in images.iter().enumerate() {
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": { "Env": ["PATH=/bin:/usr/bin"], "Entrypoint": image.entrypoint, "Cmd": image.command },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{layer}")] },
        });
        let file = format!("{index}.json");
        write(&folder.join(&file), config.to_string())?;
        manifests
            .push(json!({ "Config": file, "RepoTags": [image.name], "Layers": ["layer.tar"] }));
    }
    write(
        &folder.join("manifest.json"),
        Value::from(manifests).to_string(),
    )?;
    pack(&folder, archive)?;
    fs::remove_dir_all(&folder).map_err(DeploymentError::file("remove", &folder))
}

fn pack(folder: &Path, archive: &Path) -> Result<(), DeploymentError> {
    let mut tar = Command::new("tar");
    tar.arg("--create")
        .arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(folder)
        .arg(".");
    run_to_end("tar", &mut tar).map(drop)
}

fn digest(content: &[u8]) -> String {
    Sha256::digest(content)
        .iter()
        .fold(String::new(), |mut digest, byte| {
            // Writing to a string cannot fail.
            let _ = write!(digest, "{byte:02x}");
            digest
        })
}
