//! `clusterctl drill schedule`: prints Kubernetes objects or systemd units that run a failure drill
//! on a schedule.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::{Args, FromArgMatches};
use flate2::Crc;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, JobSpec, JobTemplateSpec};
use k8s_openapi::api::core::v1::{
    Container, EmptyDirVolumeSource, EnvVar, PersistentVolumeClaimVolumeSource, PodSpec,
    PodTemplateSpec, SecretVolumeSource, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_output::{Mark, print_line};

use super::run::Run;
use crate::commands::install::IMAGE_REPOSITORY;

/// Longest name of a CronJob (Kubernetes, "CronJob").
const MAX_NAME_LEN: usize = 52;
/// A drill that misses its scheduled time by more than this is skipped, so that it does not
/// surprise anyone hours later.
const STARTING_DEADLINE_SECONDS: i64 = 300;
/// The directory in the CronJob's container to which drill reports are written.
const REPORTS: &str = "/reports";
/// The name of the Secret that gives a scheduled drill its kubeconfig and `clusterctl.yaml`.
const SECRET: &str = "landbridge-drill";
/// The `XDG_CONFIG_HOME` of the CronJob's container. `clusterctl` reads its `landbridge` subfolder.
const CONFIG_HOME: &str = "/etc/drill";

/// Print a CronJob or a systemd timer that repeats a drill
///
/// Flags after `--` are passed to `clusterctl drill run`. Failed drills appear as failed jobs or
/// units.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Schedule {
    /// Print a Kubernetes CronJob with this schedule
    #[arg(
        long,
        value_name = "SCHEDULE",
        required_unless_present = "calendar",
        conflicts_with = "calendar"
    )]
    cron: Option<String>,
    /// Print a systemd timer with this calendar event (systemd.time(7))
    #[arg(long, value_name = "EVENT")]
    calendar: Option<String>,
    /// Name of the CronJob or the units [default: `landbridge-drill-` and a checksum of the fault and the service]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Persistent volume claim for the CronJob's reports [default: only write reports to the job
    /// log]
    #[arg(long, value_name = "NAME", conflicts_with = "calendar")]
    volume_claim: Option<String>,
    /// Container image for the CronJob. Must contain clusterctl
    #[arg(long, default_value_t = default_image(), value_name = "IMAGE")]
    image: String,
    /// Write the files to this directory
    #[arg(long, value_name = "FOLDER")]
    into: Option<PathBuf>,
    /// Flags to pass to `clusterctl drill run`
    #[arg(last = true, required = true, value_name = "FLAGS")]
    drill: Vec<String>,
}

const EXAMPLES: &str = "\
Examples:
  # Every Monday at 3:00, on Kubernetes. clusterctl.yaml lists a kubeconfig context for each cluster
  kubectl create secret generic landbridge-drill --from-file=config=drill.kubeconfig --from-file=clusterctl.yaml
  clusterctl drill schedule --cron '0 3 * * 1' -- --kill b --service shop/cart --max-errors 0.1% | kubectl apply -f -

  # The same with systemd
  clusterctl drill schedule --calendar 'Mon 03:00' --name cart-drill --into /etc/systemd/system -- --kill b --service shop/cart
  systemctl enable --now cart-drill.timer";

/// A generated manifest or unit file.
#[derive(Debug)]
struct NamedFile {
    name: String,
    text: String,
}

fn default_image() -> String {
    format!("{IMAGE_REPOSITORY}:{}", env!("CARGO_PKG_VERSION"))
}

impl Schedule {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let files = match (&self.cron, &self.calendar) {
            (Some(schedule), _) => vec![self.cron_job(schedule)?],
            (None, Some(event)) => self.units(event)?.into(),
            (None, None) => bail!("use --cron or --calendar"),
        };

        let Some(folder) = &self.into else {
            // Print a single file without a file name header, so that it can be piped to kubectl.
            return match &files[..] {
                [file] => print_line(file.text.trim_end()),
                files => files.iter().try_for_each(|file| {
                    print_line(format_args!("# {}\n{}", file.name, file.text))
                }),
            };
        };

        for NamedFile { name, text } in files {
            let path = folder.join(name);
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            print_line(format_args!("{} {}", Mark::Good, path.display()))?;
        }
        Ok(())
    }

    /// Returns the name of the `CronJob` or systemd units that run the failure drill. The default
    /// name depends on the injected fault and the tested service, so that different drills do not
    /// replace each other.
    fn name(&self) -> anyhow::Result<String> {
        let mut checksum = Crc::new();
        checksum.update(self.check_drill()?.subject()?.as_bytes());
        let name = self
            .name
            .clone()
            .unwrap_or_else(|| format!("landbridge-drill-{:08x}", checksum.sum()));

        let is_valid =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=MAX_NAME_LEN).contains(&name.len()) || !name.bytes().all(is_valid) {
            bail!(
                "--name {name:?}: use at most {MAX_NAME_LEN} lower-case letters, digits and \"-\""
            );
        }
        Ok(name)
    }

    /// Parses the drill's flags, so that mistakes show up now and not at the scheduled time.
    fn check_drill(&self) -> anyhow::Result<Run> {
        let command = Run::augment_args(clap::Command::new("clusterctl drill run"));
        // Parse the complete command line, to also catch user flags that repeat one of the flags
        // added automatically, such as `--reports`.
        let args = self.command();
        let args =
            std::iter::once("clusterctl drill run").chain(args.iter().skip(3).map(String::as_str));
        let matches = command.try_get_matches_from(args);
        let matches = matches.map_err(|error| anyhow::anyhow!("the flags after `--`: {error}"))?;

        let run = Run::from_arg_matches(&matches)?;
        run.check()?;
        Ok(run)
    }

    /// Returns the full command line of the scheduled drill.
    fn command(&self) -> Vec<String> {
        let report_flags: &[&str] = if self.cron.is_some() {
            &["--reports", REPORTS, "--output", "json"]
        } else {
            &["--reports", "/var/lib/landbridge/drills"]
        };
        let command = ["clusterctl", "drill", "run", "--yes"]
            .iter()
            .chain(report_flags)
            .map(|&arg| arg.to_owned());
        command
            .chain(
                self.drill
                    .iter()
                    .filter(|arg| *arg != "--yes" && *arg != "-y")
                    .cloned(),
            )
            .collect()
    }

    /// Returns the pod that runs the drill, with volumes for its configuration and its reports.
    fn pod_spec(&self) -> PodSpec {
        let folder = format!("{CONFIG_HOME}/landbridge");
        let variable = |name: &str, value: String| EnvVar {
            name: name.to_owned(),
            value: Some(value),
            ..EnvVar::default()
        };
        let container = Container {
            name: "drill".to_owned(),
            image: Some(self.image.clone()),
            command: Some(self.command()),
            env: Some(vec![
                variable("KUBECONFIG", format!("{folder}/config")),
                variable("XDG_CONFIG_HOME", CONFIG_HOME.to_owned()),
                variable("HOME", "/tmp".to_owned()),
            ]),
            volume_mounts: Some(vec![
                mount("config", &folder, true),
                mount("reports", REPORTS, false),
            ]),
            ..Container::default()
        };

        let volumes = vec![
            Volume {
                name: "config".to_owned(),
                secret: Some(SecretVolumeSource {
                    secret_name: Some(SECRET.to_owned()),
                    ..SecretVolumeSource::default()
                }),
                ..Volume::default()
            },
            Volume {
                name: "reports".to_owned(),
                empty_dir: self
                    .volume_claim
                    .is_none()
                    .then(EmptyDirVolumeSource::default),
                persistent_volume_claim: self.volume_claim.clone().map(|claim_name| {
                    PersistentVolumeClaimVolumeSource {
                        claim_name,
                        read_only: None,
                    }
                }),
                ..Volume::default()
            },
        ];

        PodSpec {
            containers: vec![container],
            restart_policy: Some("Never".to_owned()),
            volumes: Some(volumes),
            ..PodSpec::default()
        }
    }

    /// Returns the YAML manifest of a `CronJob` that runs the drill on the given cron `schedule`.
    fn cron_job(&self, schedule: &str) -> anyhow::Result<NamedFile> {
        if schedule.split_whitespace().count() != 5 && !schedule.starts_with('@') {
            bail!("--cron {schedule:?} needs five fields, such as '0 3 * * 1' for Monday at 3:00");
        }
        let name = self.name()?;

        let job = JobSpec {
            // A failed drill is a valid result, so Kubernetes must not retry the job.
            backoff_limit: Some(0),
            template: PodTemplateSpec {
                metadata: None,
                spec: Some(self.pod_spec()),
            },
            ..JobSpec::default()
        };
        let cron_job = CronJob {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                ..ObjectMeta::default()
            },
            spec: Some(CronJobSpec {
                schedule: schedule.to_owned(),
                concurrency_policy: Some("Forbid".to_owned()),
                starting_deadline_seconds: Some(STARTING_DEADLINE_SECONDS),
                job_template: JobTemplateSpec {
                    metadata: None,
                    spec: Some(job),
                },
                ..CronJobSpec::default()
            }),
            status: None,
        };

        let text =
            serde_saphyr::to_string(&cron_job).context("cannot write the CronJob as YAML")?;
        Ok(NamedFile {
            name: format!("{name}.yaml"),
            text,
        })
    }

    /// Returns the systemd service that runs the drill, and its timer.
    fn units(&self, event: &str) -> anyhow::Result<[NamedFile; 2]> {
        if event.trim().is_empty() || event.contains('\n') {
            bail!("--calendar {event:?}: use an event such as 'Mon 03:00'");
        }

        let command = self.command();
        let command: Vec<_> = command
            .iter()
            .map(|arg| unit_argument(arg))
            .collect::<anyhow::Result<_>>()?;
        let service = format!(
            "[Unit]\nDescription=Landbridge drill\nWants=network-online.target\nAfter=network-online.target\n\n\
             [Service]\nType=oneshot\n# For ~/.config/landbridge and ~/.kube/config\nEnvironment=HOME=/root\n\
             StateDirectory=landbridge/drills\nExecStart=/usr/bin/{}\n",
            command.join(" ")
        );
        let timer = format!(
            "[Unit]\nDescription=Repeats a Landbridge drill\n\n[Timer]\nOnCalendar={event}\n\n\
             [Install]\nWantedBy=timers.target\n"
        );

        let name = self.name()?;
        Ok([
            NamedFile {
                name: format!("{name}.service"),
                text: service,
            },
            NamedFile {
                name: format!("{name}.timer"),
                text: timer,
            },
        ])
    }
}

fn mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: Some(read_only),
        ..VolumeMount::default()
    }
}

/// Quotes an argument for a unit (systemd.service(5), "Command lines", and systemd.unit(5), "Specifiers").
fn unit_argument(arg: &str) -> anyhow::Result<String> {
    if arg.contains(char::is_control) {
        bail!("{arg:?} has control characters, which a unit cannot contain");
    }
    let escaped = arg
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('%', "%%")
        .replace('$', "$$");
    let is_plain = !arg.is_empty()
        && !arg.contains(|char: char| char.is_whitespace() || "'\";".contains(char));
    Ok(if is_plain {
        escaped
    } else {
        format!("\"{escaped}\"")
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use clap::Parser;
    use landbridge_lab::requirement::{Requirement, met};

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        schedule: Schedule,
    }

    fn schedule(args: &[&str]) -> Schedule {
        let drill = [
            "--",
            "--kill",
            "b",
            "--service",
            "shop/cart",
            "--max-errors",
            "0.1%",
            "--yes",
        ];
        Program::try_parse_from([&["program"], args, &drill[..]].concat())
            .unwrap()
            .schedule
    }

    #[test]
    fn a_cron_job_runs_the_drill() {
        let schedule = schedule(&["--cron", "0 3 * * 1", "--volume-claim", "drills"]);
        schedule.check_drill().unwrap();
        let text = schedule.cron_job("0 3 * * 1").unwrap().text;
        let cron_job: CronJob = serde_saphyr::from_str(&text).unwrap();
        let spec = cron_job.spec.unwrap();
        assert_eq!(spec.schedule, "0 3 * * 1");
        let pod = spec.job_template.spec.unwrap().template.spec.unwrap();
        assert_eq!(
            pod.volumes.unwrap()[1]
                .persistent_volume_claim
                .as_ref()
                .unwrap()
                .claim_name,
            "drills"
        );
        let command = pod.containers[0].command.clone().unwrap();
        assert_eq!(command[..4], ["clusterctl", "drill", "run", "--yes"]);
        assert_eq!(
            command[8..],
            [
                "--kill",
                "b",
                "--service",
                "shop/cart",
                "--max-errors",
                "0.1%"
            ]
        );
        assert!(
            schedule
                .cron_job("Monday")
                .unwrap_err()
                .to_string()
                .contains("five fields")
        );
    }

    #[test]
    fn another_fault_has_another_name() {
        let mut other = schedule(&["--cron", "@daily"]);
        let name = other.name().unwrap();
        assert_eq!(schedule(&["--cron", "@weekly"]).name().unwrap(), name);
        other.drill[1] = "c".to_owned();
        assert_ne!(other.name().unwrap(), name);
        assert!(
            schedule(&["--cron", "@daily", "--name", "../x"])
                .name()
                .is_err()
        );
    }

    #[test]
    fn wrong_flags_of_the_drill_are_found() {
        let mut schedule = schedule(&["--cron", "@weekly"]);
        schedule.drill = ["--kill", "b"].map(str::to_owned).to_vec();
        assert!(
            schedule
                .check_drill()
                .unwrap_err()
                .to_string()
                .contains("--service")
        );
    }

    #[test]
    fn systemd_accepts_the_units() {
        if !met(&[Requirement::Systemd]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let mut schedule = schedule(&["--calendar", "Mon 03:00", "--name", "landbridge-drill"]);
        schedule
            .drill
            .extend(["--http", "/a b$c"].map(str::to_owned));
        for NamedFile { name, text } in schedule.units("Mon 03:00").unwrap() {
            // The program need not be installed.
            fs::write(
                folder.path().join(name),
                text.replace("/usr/bin/clusterctl", "/bin/true"),
            )
            .unwrap();
        }
        let mut verify = Command::new("systemd-analyze");
        verify
            .args(["verify", "--man=no"])
            .arg(folder.path().join("landbridge-drill.timer"));
        let output = verify
            .arg(folder.path().join("landbridge-drill.service"))
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && !text.contains("landbridge-drill"),
            "{text}"
        );
        let service = &schedule.units("daily").unwrap()[0].text;
        assert!(
            service.contains("--max-errors 0.1%% --http \"/a b$$c\""),
            "{service}"
        );
    }
}
