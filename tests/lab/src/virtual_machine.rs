//! Runs a command under another Linux kernel, in QEMU. It needs neither root nor KVM.
//!
//! ```text
//!  initramfs: busybox, modules for 9p ─► mounts this machine's files, read-only, below a layer in memory
//!                                      ─► runs job/command as root ─► writes job/status ─► powers off
//! ```
//!
//! An arm64 guest cannot run this machine's programs. Its own shell and tools are in a further layer on top of
//! this machine's files.
//!
//! The guest has no network, only two cards with a cable between them, after `modprobe virtio_net`. What it writes is lost. Its
//! clock counts instructions, so timeouts in the guest do not depend on the load of this machine, and its speed means nothing.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use crate::LabError;
use crate::error::IoContext as _;
use crate::kubernetes::BUSYBOX;
use crate::requirement;

pub(crate) const QEMU: &str = "qemu-system-x86_64";
const INIT: &str = include_str!("virtual_machine/init.sh");
/// The modules that `init.sh` needs to mount the root. The guest loads all others on demand.
const BOOT_MODULES: [&str; 4] = ["virtio_pci", "9pnet_virtio", "9p", "overlay"];
/// Errors of the kernel appear in the output, and a panic ends the machine. The rest shortens the boot.
const KERNEL_OPTIONS: &str = "loglevel=3 panic=-1 mitigations=off cryptomgr.notests nowatchdog";
/// Prefixes of the environment variables that the guest inherits.
const INHERITED: [&str; 8] = [
    "PATH",
    "HOME",
    "XDG_CACHE_HOME",
    "CARGO_",
    "NEXTEST",
    "RUST_",
    "LANDBRIDGE_",
    "PROPTEST_",
];

/// The hardware that QEMU emulates for a kernel.
struct Machine {
    qemu: &'static str,
    board: &'static str,
    processor: &'static str,
    kernel_options: &'static str,
}

impl Machine {
    /// Selects the hardware by the end of a kernel release, such as `6.12.57+deb13-arm64`.
    fn for_release(release: &str) -> Self {
        let arm64 = |processor| Self {
            qemu: "qemu-system-aarch64",
            board: "virt",
            processor,
            kernel_options: "console=ttyAMA0",
        };

        // The kernel compiles the atomic operations of BPF differently for the two ARM processors,
        // because only the Neoverse N1 has the instructions of ARMv8.1.
        if release.ends_with("-arm64-16k") {
            arm64("neoverse-n1")
        } else if release.ends_with("-arm64") {
            arm64("cortex-a72")
        } else {
            Self {
                qemu: QEMU,
                board: "pc",
                processor: "Nehalem",
                kernel_options: "console=ttyS0 no_timer_check tsc=reliable",
            }
        }
    }
}

/// A kernel that `cargo xtask setup` has unpacked.
#[derive(Clone, Debug)]
pub struct GuestKernel {
    folder: PathBuf,
    release: String,
}

impl GuestKernel {
    /// Finds the kernel of a series, such as `6.1`, `6.12-arm64` or `6.12-arm64-16k`.
    ///
    /// # Errors
    /// [`LabError::NoKernel`] if the cache does not have it.
    pub fn find(series: &str) -> Result<Self, LabError> {
        let find = || {
            let folder = requirement::cache()?.join(format!("peers/linux-{series}"));
            let modules = fs::read_dir(folder.join("lib/modules"))
                .ok()?
                .next()?
                .ok()?;
            Some(Self {
                folder,
                release: modules.file_name().into_string().ok()?,
            })
        };
        find().ok_or_else(|| LabError::NoKernel(series.to_owned()))
    }

    /// The output of `uname -r` in the guest.
    pub fn release(&self) -> &str {
        &self.release
    }

    /// Boots the kernel, and runs a program with its arguments in the current folder. Returns the program's exit code.
    ///
    /// Its output goes to this process's standard output. A test that the guest cannot run fails there, because the guest
    /// cannot report a skip.
    ///
    /// # Errors
    /// [`LabError::GuestEnded`] if the kernel panics or QEMU fails; [`LabError::Io`] if a tool is missing.
    pub fn run<A: AsRef<OsStr>>(
        &self,
        command: impl IntoIterator<Item = A>,
    ) -> Result<u8, LabError> {
        let work = tempfile::tempdir().context(|| "create a temporary folder".to_owned())?;
        let (job, initramfs) = (work.path().join("job"), work.path().join("initramfs.cpio"));
        let folder = env::current_dir().context(|| "find the current folder".to_owned())?;
        let variables = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let words: Vec<_> = command
            .into_iter()
            .map(|word| word.as_ref().to_string_lossy().into_owned())
            .collect();
        let script = script(variables, &folder.to_string_lossy(), &words);
        fs::create_dir(&job)
            .and_then(|()| fs::write(job.join("command"), script))
            .context(|| format!("write {}", job.display()))?;
        self.write_initramfs(&work.path().join("root"), &initramfs)?;

        // It ends with this process, also after a signal.
        let machine = Machine::for_release(&self.release);
        let mut qemu = Command::new("setpriv");
        qemu.args(["--pdeathsig", "KILL", machine.qemu]);
        qemu.args(["-accel", "tcg", "-icount", "shift=0"]);
        qemu.args([
            "-machine",
            machine.board,
            "-cpu",
            machine.processor,
            "-m",
            "3G",
        ]);
        qemu.args([
            "-nodefaults",
            "-nic",
            "none",
            "-display",
            "none",
            "-serial",
            "stdio",
            "-no-reboot",
        ]);
        for name in ["one", "other"] {
            qemu.args(["-netdev", &format!("hubport,id={name},hubid=0")]);
            qemu.args(["-device", &format!("virtio-net-pci,netdev={name},romfile=")]);
        }
        let modules = self.folder.join("lib/modules");
        let userland = self.userland();
        let mut shares = vec![
            ("host", Path::new("/"), ",readonly=on"),
            ("modules", &modules, ",readonly=on"),
            ("job", &job, ""),
        ];
        if let Some(userland) = &userland {
            shares.push(("userland", userland, ",readonly=on"));
        }
        for (tag, path, access) in shares {
            let path = path.to_string_lossy().replace(',', ",,");
            qemu.arg("-virtfs").arg(format!(
                "local,mount_tag={tag},path={path},security_model=none,multidevs=remap{access}"
            ));
        }
        qemu.arg("-kernel")
            .arg(self.folder.join("vmlinuz"))
            .arg("-initrd")
            .arg(initramfs)
            .args([
                "-append",
                &format!("{} {KERNEL_OPTIONS}", machine.kernel_options),
            ]);
        let ended = qemu
            .stdin(Stdio::null())
            .status()
            .context(|| format!("start {}", machine.qemu))?;
        let code = fs::read_to_string(job.join("status"))
            .ok()
            .and_then(|code| code.trim().parse().ok());
        code.ok_or_else(|| LabError::GuestEnded {
            release: self.release.clone(),
            qemu: ended.to_string(),
        })
    }

    /// Returns the folder with the guest's own programs, or `None` if the guest runs the programs of
    /// this machine.
    fn userland(&self) -> Option<PathBuf> {
        Some(self.folder.join("userland")).filter(|folder| folder.is_dir())
    }

    fn write_initramfs(&self, root: &Path, archive: &Path) -> Result<(), LabError> {
        let mut modprobe = Command::new(MODPROBE);
        modprobe.arg("--dirname").arg(&self.folder).args([
            "--set-version",
            &self.release,
            "--show-depends",
            "--all",
        ]);
        let needed = output_of(modprobe.args(BOOT_MODULES))?;
        let guest_busybox = self.userland().map_or_else(
            || BUSYBOX.into(),
            |userland| userland.join("usr/bin/busybox"),
        );
        let write = || {
            fs::create_dir_all(root.join("modules"))?;
            fs::copy(&guest_busybox, root.join("busybox"))?;
            fs::write(root.join("init"), INIT)?;
            fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;
            // The names keep the order.
            for (number, module) in module_files(&String::from_utf8_lossy(&needed))
                .into_iter()
                .enumerate()
            {
                let name = Path::new(module)
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy();
                fs::copy(module, root.join(format!("modules/{number:02}-{name}")))?;
            }
            std::io::Result::Ok(())
        };
        write().context(|| format!("write {}", root.display()))?;
        let pack = format!("{BUSYBOX} find . | {BUSYBOX} cpio -o -H newc");
        let packed = output_of(
            Command::new(BUSYBOX)
                .args(["sh", "-c", &pack])
                .current_dir(root),
        )?;
        fs::write(archive, packed).context(|| format!("write {}", archive.display()))
    }
}

/// Only root has it in the `PATH`.
pub(crate) const MODPROBE: &str = "/sbin/modprobe";

fn output_of(command: &mut Command) -> Result<Vec<u8>, LabError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().context(|| format!("start {program}"))?;
    if !output.status.success() {
        return Err(LabError::ProgramEnded {
            program,
            log: String::from_utf8_lossy(&output.stderr).into_owned(),
        });
    }
    Ok(output.stdout)
}

/// Returns each file in the output of `modprobe --show-depends` once, in the order of loading.
fn module_files(output: &str) -> Vec<&str> {
    let mut files = Vec::new();
    for file in output
        .lines()
        .filter_map(|line| line.strip_prefix("insmod "))
        .map(str::trim_end)
    {
        if !files.contains(&file) {
            files.push(file);
        }
    }
    files
}

/// Returns the shell script that runs a command in the guest.
fn script(
    variables: impl Iterator<Item = (String, String)>,
    folder: &str,
    command: &[String],
) -> String {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));
    let mut script = format!(
        "cd {} && exec env {}=true",
        quoted(folder),
        requirement::FORBID_SKIPS
    );
    for (name, value) in
        variables.filter(|(name, _)| INHERITED.iter().any(|prefix| name.starts_with(prefix)))
    {
        // The command runs as root, and the user's own folders may lack the programs for that.
        let more = if name == "PATH" {
            ":/usr/sbin:/sbin"
        } else {
            ""
        };
        let _ = write!(script, " {}", quoted(&format!("{name}={value}{more}")));
    }
    command
        .iter()
        .fold(script, |script, word| format!("{script} {}", quoted(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_passes_words_and_selected_variables_unchanged() {
        let variables = [
            ("PATH", "/usr/bin:/bin"),
            ("LANDBRIDGE_X", "it's $a b"),
            ("AWS_SECRET", "secret"),
        ];
        let variables = variables
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let command = [
            "sh",
            "-c",
            r#"echo "$PWD|$LANDBRIDGE_X|$AWS_SECRET|$0""#,
            "a 'b' *",
        ]
        .map(str::to_owned);
        let output = Command::new("/bin/sh")
            .env_clear()
            .arg("-c")
            .arg(script(variables, "/usr", &command))
            .output();
        assert_eq!(
            String::from_utf8(output.unwrap().stdout).unwrap(),
            "/usr|it's $a b||a 'b' *\n"
        );
    }

    #[test]
    fn each_module_is_loaded_once_and_after_its_dependencies() {
        let output = "builtin virtio_pci\ninsmod /k/9pnet.ko \ninsmod /k/9pnet_virtio.ko \ninsmod /k/9pnet.ko \ninsmod /k/9p.ko \n";
        assert_eq!(
            module_files(output),
            ["/k/9pnet.ko", "/k/9pnet_virtio.ko", "/k/9p.ko"]
        );
    }
}
