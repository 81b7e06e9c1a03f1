//! Stores the reports of past drills as `ID.json` and `ID.html` in a folder.

use std::env;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_output::escaped;

use super::page::page;
use super::report::{KIND, Report};

/// The limit on reports per day, which bounds the search for a free report ID.
const MAX_PER_DAY: u32 = 10_000;

/// The reports of past failure drills, as read from the reports folder.
#[derive(Default, PartialEq)]
pub(super) struct History {
    /// The drill reports that were read successfully, oldest first.
    pub(super) reports: Vec<Report>,
    /// An error message for each file that cannot be read.
    pub(super) unreadable: Vec<String>,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Folder {
    /// Directory for drill reports [default: ~/.local/share/landbridge/drills]
    #[arg(long, env = "CLUSTERCTL_DRILLS", value_name = "FOLDER")]
    reports: Option<PathBuf>,
}

impl Folder {
    fn path(&self) -> anyhow::Result<PathBuf> {
        if let Some(path) = &self.reports {
            return Ok(path.clone());
        }

        let data_home = env::var_os("XDG_DATA_HOME")
            .filter(|path| Path::new(path).is_absolute())
            .map(PathBuf::from);
        let data_home = data_home
            .or_else(|| env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share")));
        let data_home = data_home.context(
            "cannot find the folder for reports, because HOME is not set: use --reports",
        )?;
        Ok(data_home.join("landbridge/drills"))
    }

    /// Creates the reports folder in advance, so that a drill does not finish with nowhere to save
    /// its report.
    pub(super) fn create(&self) -> anyhow::Result<PathBuf> {
        let path = self.path()?;
        fs::create_dir_all(&path)
            .with_context(|| format!("cannot create the folder {} for reports", path.display()))?;
        Ok(path)
    }

    /// Saves a report, and returns its path without an extension. A report without an ID gets the
    /// next free ID of its day.
    pub(super) fn save(&self, report: &mut Report) -> anyhow::Result<PathBuf> {
        let folder = self.create()?;
        if report.id.is_empty() {
            let day = report.started.get(.."YYYY-MM-DD".len()).unwrap_or("drill");
            report.id = reserve_id(&folder, day)?;
        }

        let path = folder.join(&report.id);
        let text = serde_json::to_string_pretty(report).context("cannot write the report")?;
        fs::write(path.with_extension("json"), text)
            .and_then(|()| fs::write(path.with_extension("html"), page(report)))
            .with_context(|| format!("cannot write the report {}", path.display()))?;
        Ok(path)
    }

    /// Reads all reports in the folder.
    pub(super) fn all(&self) -> anyhow::Result<History> {
        let folder = self.path()?;
        let files = match fs::read_dir(&folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(History::default());
            }
            files => files.with_context(|| format!("cannot read {}", folder.display()))?,
        };
        let paths = files.filter_map(|file| Some(file.ok()?.path()));
        let paths = paths.filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "json")
        });

        let mut reports = Vec::new();
        let mut unreadable = Vec::new();
        for path in paths {
            match read(&path) {
                Ok(report) => reports.push(report),
                Err(error) => unreadable.push(format!("{error:#}")),
            }
        }
        reports.sort_by(|a, b| a.started.cmp(&b.started));
        unreadable.sort();
        Ok(History {
            reports,
            unreadable,
        })
    }

    /// Returns the report with this ID. The ID `latest` selects the newest report.
    pub(super) fn find(&self, id: &str) -> anyhow::Result<Report> {
        if id != "latest" {
            let is_plain = !id.is_empty()
                && id
                    .chars()
                    .all(|char| char.is_ascii_alphanumeric() || char == '-');
            let path = self.path()?.join(id).with_extension("json");
            if is_plain && path.exists() {
                return read(&path);
            }
        }

        let mut reports = self.all()?.reports;
        match reports.pop() {
            Some(latest) if id == "latest" => Ok(latest),
            Some(latest) => bail!(
                "there is no drill {:?}; the latest is {}, and `clusterctl drill list` shows all",
                escaped(id),
                latest.id
            ),
            None => bail!("there is no report yet; `clusterctl drill run` writes one"),
        }
    }
}

/// Reserves and returns the first unused drill report ID of the form `DAY-NUMBER`, by creating an
/// empty file with that name.
fn reserve_id(folder: &Path, day: &str) -> anyhow::Result<String> {
    for id in (1..MAX_PER_DAY).map(|number| format!("{day}-{number}")) {
        let json = folder.join(&id).with_extension("json");
        match File::create_new(&json) {
            Ok(_) => return Ok(id),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot create {}", json.display()));
            }
        }
    }
    bail!(
        "{} has {MAX_PER_DAY} reports of {day}; remove some",
        folder.display()
    )
}

fn read(path: &Path) -> anyhow::Result<Report> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let report: Report = serde_json::from_slice(&text)
        .with_context(|| format!("{} is not a drill report of this version", path.display()))?;
    if report.kind != KIND {
        bail!(
            "{} is a {}, not a {KIND}",
            path.display(),
            escaped(&report.kind)
        );
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::report;
    use super::*;

    #[test]
    fn reports_are_numbered_and_found() {
        let folder = tempfile::tempdir().unwrap();
        let history = Folder {
            reports: Some(folder.path().join("drills")),
        };
        assert!(
            history
                .find("latest")
                .unwrap_err()
                .to_string()
                .contains("no report yet")
        );
        let ids: Vec<_> = (0..3)
            .map(|minute| {
                let mut report = Report {
                    id: String::new(),
                    ..report()
                };
                report.started = format!("2026-11-20T15:0{minute}:00Z");
                history.save(&mut report).unwrap();
                report.id
            })
            .collect();
        assert_eq!(ids, ["2026-11-20-1", "2026-11-20-2", "2026-11-20-3"]);
        assert_eq!(history.find("latest").unwrap().id, "2026-11-20-3");
        assert_eq!(history.find("2026-11-20-1").unwrap().id, "2026-11-20-1");
        for id in ["2026-11-20-9", "../drills/2026-11-20-1", ""] {
            assert!(
                history
                    .find(id)
                    .unwrap_err()
                    .to_string()
                    .contains("the latest is 2026-11-20-3")
            );
        }
        fs::write(folder.path().join("drills/other.json"), "{}").unwrap();
        let History {
            reports,
            unreadable,
        } = history.all().unwrap();
        assert_eq!((reports.len(), unreadable.len()), (3, 1));
        assert!(unreadable[0].contains("other.json"), "{unreadable:?}");
    }
}
