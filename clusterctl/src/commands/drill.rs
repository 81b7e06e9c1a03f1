//! `clusterctl drill`: rehearses failures.
//!
//! ```text
//! run ─► preflight ─► load (an agent calls the service) ─┬─► measure ─► report ─► page, history
//!                 └─► lease (clusters inject the fault) ─┘
//! ```

mod compare;
mod external;
mod fault;
mod history;
mod lease;
mod load;
mod lost_paths;
mod measure;
mod narrator;
mod page;
mod preflight;
mod report;
mod run;
mod schedule;
mod stop;

use std::env;
use std::process::ExitCode;
use std::thread::sleep;

use clap::{Args, Subcommand};
use landbridge_output::{Format, Listing, Mark, clear_screen, eprintln, escaped, print_line};

use self::history::Folder;
use self::report::{Report, percent_text, seconds};
use crate::terminal::reading::WATCH_INTERVAL;

/// Rehearse failures of clusters, nodes, links and services
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Drill {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl drill run --kill b --service shop/cart
  clusterctl drill stop
  clusterctl drill list
  clusterctl drill show latest";

#[derive(Debug, Subcommand)]
enum Command {
    Run(Box<run::Run>),
    Stop(Box<stop::Stop>),
    List(List),
    Show(Show),
    Compare(compare::Compare),
    Schedule(Box<schedule::Schedule>),
}

/// List the reports of past drills
#[derive(Args, Debug)]
struct List {
    #[command(flatten)]
    folder: Folder,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    /// Watch for new reports until interrupted
    #[arg(short, long)]
    watch: bool,
}

/// Show the report of a past drill
#[derive(Args, Debug)]
struct Show {
    /// ID from `clusterctl drill list`, or `latest`
    #[arg(default_value = "latest")]
    id: String,
    #[command(flatten)]
    folder: Folder,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

impl Drill {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            Command::Run(run) => run.run(),
            Command::Stop(stop) => stop.run(),
            Command::List(list) => list.run().map(|()| ExitCode::SUCCESS),
            Command::Show(show) => show.run().map(|()| ExitCode::SUCCESS),
            Command::Compare(compare) => compare.run().map(|()| ExitCode::SUCCESS),
            Command::Schedule(schedule) => schedule.run().map(|()| ExitCode::SUCCESS),
        }
    }
}

impl List {
    fn run(&self) -> anyhow::Result<()> {
        let mut printed_history = None;
        loop {
            let history = self.folder.all()?;
            if printed_history.as_ref() != Some(&history) {
                if self.watch {
                    clear_screen()?;
                }
                self.print(&history.reports, &history.unreadable)?;
                printed_history = Some(history);
            }
            if !self.watch {
                return Ok(());
            }
            sleep(WATCH_INTERVAL);
        }
    }

    fn print(&self, reports: &[Report], unreadable: &[String]) -> anyhow::Result<()> {
        let mut list = Listing::new(
            "DrillReportList",
            &[
                "ID",
                "RESULT",
                "FAULT",
                "SERVICE",
                "ERRORS",
                "DETECTED",
                "RECOVERED",
            ],
            &["STARTED", "FROM"],
        );
        for report in reports {
            list.push(escaped(&report.id), report, cells(report))?;
        }

        for error in unreadable {
            eprintln!("{} {}", Mark::Warning, escaped(error));
        }
        if list.is_empty() && self.output.is_for_people() {
            eprintln!("no drill has a report yet; start one with `clusterctl drill run`");
        }
        list.print(self.output)
    }
}

fn cells(report: &Report) -> Vec<String> {
    let time = |millis: Option<u64>| millis.map_or_else(|| "-".to_owned(), seconds);
    let times = report.measurement.times;
    vec![
        escaped(&report.id),
        report.result.text().to_owned(),
        escaped(&report.fault),
        escaped(&report.service),
        percent_text(measure::percent(report.budget.errors, report.budget.calls)),
        time(times.detect_millis),
        time(times.recover_millis),
        escaped(&report.started),
        escaped(&report.source),
    ]
}

impl Show {
    fn run(&self) -> anyhow::Result<()> {
        let report = self.folder.find(&self.id)?;
        if let Some(document) = self.output.document(&report)? {
            return print_line(document);
        }
        if self.output == Format::Name {
            return print_line(escaped(&report.id));
        }

        print_line(format_args!(
            "Drill {} at {}: {}",
            escaped(&report.id),
            escaped(&report.started),
            escaped(&report.fault)
        ))?;
        print_line(format_args!(
            "{} calls per second from {} to {}\n\n{}\n\nRepeat: {}",
            report.measured_rate(),
            escaped(&report.source),
            escaped(&report.service),
            report.text(),
            escaped(&report.command)
        ))
    }
}

/// Returns the command line of this process, quoted so that it can be pasted into a shell.
fn command_line() -> String {
    let args = env::args().skip(1).map(|arg| quoted(&arg));
    std::iter::once("clusterctl".to_owned())
        .chain(args)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Quotes an argument for a shell, unless it contains only safe characters.
fn quoted(arg: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "-_./:=,%@+".contains(char);
    if !arg.is_empty() && arg.chars().all(is_plain) {
        return arg.to_owned();
    }
    format!("'{}'", arg.replace('\'', r"'\''"))
}
