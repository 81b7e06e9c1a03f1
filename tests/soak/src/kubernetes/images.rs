//! The container images of the tests. All of them contain the same programs, those of this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use landbridge_lab::requirement::kubernetes_tests;
use landbridge_lab::{
    ContainerImage, KubernetesPrograms, install_busybox, install_program, write_images,
};

/// Programs of the machine that tests run in pods, and that busybox lacks or has with other options.
const PROGRAMS: [&str; 8] = ["sh", "bash", "curl", "dig", "getent", "ip", "nc", "ss"];
/// In the root folder of the image.
const FILES: [&str; 4] = [
    "agnhost",
    "regression-issue-74839",
    "localhost.crt",
    "localhost.key",
];
const WGET: &str = include_str!("wget.sh");

/// Writes an archive with the images that `e2e.test` names.
pub(super) fn write(
    tests: &Path,
    kubernetes: &KubernetesPrograms,
    folder: &Path,
) -> Result<PathBuf> {
    let list = output(Command::new(tests).arg("--list-images"))?;
    let images: Vec<ContainerImage> = list.lines().filter_map(image).collect();
    ensure!(!images.is_empty(), "{} has no images", tests.display());

    let root = folder.join("root");
    install_busybox(&root)?;
    for name in PROGRAMS {
        install_program(&root, name, &format!("bin/{name}"))?;
    }
    for name in FILES {
        install_program(
            &root,
            kubernetes_tests(name).with_context(|| format!("there is no {name}"))?,
            name,
        )?;
    }
    install_program(&root, kubernetes.coredns(), "coredns")?;
    let wget = root.join("bin/wget");
    fs::remove_file(&wget)?;
    fs::write(&wget, WGET)?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    fs::create_dir(root.join("uploads"))?;
    // Some pods run as another user than root.
    output(Command::new("chmod").args(["-R", "a+rX"]).arg(&root))?;
    output(
        Command::new("chmod")
            .arg("1777")
            .args([root.join("tmp"), root.join("uploads")]),
    )?;
    output(Command::new("chmod").arg("a+x").arg(wget))?;

    let archive = folder.join("images.tar");
    write_images(&root, &images, &archive)?;
    Ok(archive)
}

/// Returns the image for a reference such as `<registry>/agnhost:2.63.0`, or `None` if no network test uses it.
fn image(reference: &str) -> Option<ContainerImage> {
    let name = reference.rsplit('/').next()?.split(':').next()?;
    let (entrypoint, command): (&[&str], &[&str]) = match name {
        "agnhost" => (&["/agnhost"], &["pause"]),
        "pause" => (&["/agnhost", "pause"], &[]),
        "nginx" => (&["/agnhost", "netexec", "--http-port=80"], &[]),
        "regression-issue-74839" => (&["/regression-issue-74839"], &[]),
        "busybox" | "distroless-iptables" | "glibc-dns-testing" => (&[], &["sh"]),
        _ => return None,
    };
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    Some(ContainerImage {
        name: reference.to_owned(),
        entrypoint: words(entrypoint),
        command: words(command),
    })
}

fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_that_no_network_test_uses_are_left_out() {
        let agnhost = image("registry.example/tests/agnhost:2.63.0").unwrap();
        assert_eq!(agnhost.name, "registry.example/tests/agnhost:2.63.0");
        assert_eq!(agnhost.entrypoint, ["/agnhost"]);
        assert_eq!(image("registry.example/tests/volume/nfs:1.6.0"), None);
    }
}
