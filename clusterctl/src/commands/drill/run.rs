//! `clusterctl drill run`: causes a fault on purpose, and measures what clients notice.
//!
//! ```text
//! baseline ─► fault, with a lease that this program renews ─► recovery ─► report
//!                └─ ends at once: too many errors, Ctrl-C, an unreachable cluster
//! ```

use std::future::pending;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use clap::Args;
use k8s_openapi::jiff::Timestamp;
use landbridge_api::load::RunRequest;
use landbridge_output::{Format, Mark, Progress, eprintln, escaped, print_line};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep_until, timeout};

use super::fault::{DrillFault, FaultArgs, Percent, Place};
use super::history::Folder;
use super::lease::LEASE;
use super::load::Load;
use super::measure::{Budget, Phases, measure, percent};
use super::narrator::Narrator;
use super::preflight::{Plan, Wish};
use super::report::{BudgetUse, DrillResult, Report};
use crate::client::contexts::Contexts;
use crate::terminal::completion::services;
use crate::{PROBLEMS, REFUSED, runtime};

/// Exit code after Ctrl-C, as in shells.
const INTERRUPTED: u8 = 130;
/// All calls are kept in memory.
const MAX_CALLS: u64 = 1_000_000;
/// Time for clusters to inject and remove the fault.
const MARGIN: Duration = Duration::from_secs(25);
/// The baseline takes up to this much longer if no call has reached the cluster yet. It may just return from another drill.
const LONGER_BASELINE: Duration = Duration::from_secs(5);

/// Cause a fault on purpose, and measure what clients notice
///
/// A node calls the service again and again: before, during and after the fault. The fault ends by itself: after --duration,
/// with too many errors, after Ctrl-C, and within 10 seconds if this program dies.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Run {
    #[command(flatten, next_help_heading = "Faults, one of")]
    fault: FaultArgs,
    #[command(flatten, next_help_heading = "Options")]
    load: LoadArgs,
    /// With --cut, --loss or --delay between two clusters: only from the first to the second
    #[arg(long)]
    one_way: bool,
    /// Errors that end the drill, as a share of the calls that are planned for --duration and --recovery
    #[arg(long, default_value = "1%", value_name = "PERCENT")]
    max_errors: Percent,
    /// Continue after too many errors, to measure how long they last
    #[arg(long)]
    keep_going: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    folder: Folder,
    /// Output format of the report
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  # Do the clients of shop/cart notice when cluster b fails?
  clusterctl drill run --kill b --service shop/cart --max-errors 0.1%

  # Only show what would happen
  clusterctl drill run --kill b --service shop/cart --dry-run

  # A slow path, a node that fails, and backends that refuse connections
  clusterctl drill run --delay a:b=100ms --service shop/cart
  clusterctl drill run --kill b/node1 --service shop/cart
  clusterctl drill run --refuse-backends b --service shop/cart

Exit codes:
  0    the errors are within --max-errors
  1    failure
  3    too many errors
  6    refused, because it needs --yes or --force
  130  interrupted";

/// How the service is called, and when.
#[derive(Args, Clone, Debug)]
struct LoadArgs {
    /// The service that is measured
    #[arg(long, value_name = "NAMESPACE/NAME", add = services())]
    service: String,
    /// Port of the service [default: its only TCP port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Send GET requests for this path [default: only open connections]
    #[arg(long, value_name = "PATH")]
    http: Option<String>,
    /// Where the calls come from [default: a cluster without the fault]
    #[arg(long, value_name = "CLUSTER[/NODE]")]
    from: Option<Place>,
    /// Calls per second, each with a new connection
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Time after which a call has failed
    #[arg(long, default_value = "1s", value_name = "DURATION")]
    timeout: humantime::Duration,
    /// Duration of the fault
    #[arg(long, default_value = "30s", value_name = "DURATION")]
    duration: humantime::Duration,
    /// Time before the fault
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    baseline: humantime::Duration,
    /// Time after the fault
    #[arg(long, default_value = "20s", value_name = "DURATION")]
    recovery: humantime::Duration,
}

#[derive(Args, Clone, Copy, Debug)]
struct Consent {
    /// Only check whether the drill is possible, and print what it would do
    #[arg(long)]
    dry_run: bool,
    /// Do not ask. Drills on the clusters of `demo up` never ask
    #[arg(short, long)]
    yes: bool,
    /// Start also if services lose their last healthy backends, some nodes cannot inject the fault, or the fault would affect no call
    #[arg(long)]
    force: bool,
}

impl LoadArgs {
    fn total(&self) -> Duration {
        *self.baseline + *self.duration + *self.recovery
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(*self.duration >= Duration::from_secs(1), "--duration {}: use at least 1s", self.duration);
        ensure!(*self.baseline >= Duration::from_secs(1), "--baseline {}: use at least 1s", self.baseline);
        let calls = u64::from(self.rate).saturating_mul(self.total().as_secs());
        ensure!(
            calls <= MAX_CALLS,
            "{calls} calls are too many for one drill: use a lower --rate or a shorter --duration, for at most {MAX_CALLS}"
        );
        Ok(())
    }

    fn request(&self, node: String) -> anyhow::Result<RunRequest> {
        let timeout_millis = u32::try_from(self.timeout.as_millis()).context("--timeout is too long")?;
        let duration_seconds = (self.total() + MARGIN).as_secs();
        Ok(RunRequest {
            node,
            service: self.service.clone(),
            port: self.port.unwrap_or_default().into(),
            http_path: self.http.clone().unwrap_or_default(),
            rate: self.rate,
            timeout_millis,
            duration_seconds: u32::try_from(duration_seconds).context("the drill is too long")?,
        })
    }
}

/// Why a drill ends early.
#[derive(Debug)]
enum Stop {
    TooManyErrors,
    Interrupted,
    Failed(anyhow::Error),
}

impl Run {
    /// Checks the combination of flags.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        self.fault.fault(self.one_way)?;
        self.load.check()
    }

    /// The fault and the service, as text.
    pub(super) fn subject(&self) -> anyhow::Result<String> {
        Ok(format!("{}, {}", self.fault.fault(self.one_way)?, self.load.service))
    }

    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        self.check()?;
        let fault = self.fault.fault(self.one_way)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let fault_id = format!("drill-{}-{}", now.as_millis(), std::process::id());
        runtime()?.block_on(async {
            let (service, from) = (self.load.service.as_str(), self.load.from.as_ref());
            let wish = Wish { fault, service, from, fault_id: &fault_id, force: self.consent.force };
            let plan = Plan::new(&self.contexts, wish).await?;
            for danger in &plan.dangers {
                eprintln!("{} {danger}", if self.consent.force { Mark::Warning } else { Mark::Bad });
            }
            if !self.consent.force && !plan.dangers.is_empty() {
                eprintln!("nothing has changed; use --force to start the drill nevertheless");
                return Ok(ExitCode::from(REFUSED));
            }
            let narrator = Narrator::new(self.output);
            self.describe(&plan, &narrator)?;
            if self.consent.dry_run {
                return Ok(ExitCode::SUCCESS);
            }
            if !plan.is_demo && !self.consent.yes && !is_confirmed()? {
                eprintln!("nothing has changed; use --yes to start the drill without a question");
                return Ok(ExitCode::from(REFUSED));
            }
            self.folder.create()?;
            self.drill(&plan, narrator).await
        })
    }

    /// Prints what the drill does.
    fn describe(&self, plan: &Plan, narrator: &Narrator) -> anyhow::Result<()> {
        let LoadArgs { service, rate, duration, baseline, recovery, .. } = &self.load;
        let node =
            if plan.node.is_empty() { "a node of" } else { &format!("node {} of", escaped(&plan.node)) };
        narrator.say(format_args!("Fault: {}", plan.fault))?;
        narrator.say(format_args!(
            "  injected by {}, for {duration} after {baseline} without",
            clusters(&plan.injecting)
        ))?;
        narrator.say(format_args!(
            "Load: {rate} calls per second to {}, from {node} cluster {}, until {recovery} after the fault",
            escaped(service),
            escaped(&plan.source.name)
        ))?;
        let budget = self.budget();
        let end = if self.keep_going { "are too many" } else { "end the fault" };
        narrator.say(format_args!(
            "Limit: more than {} errors ({}) {end}; Ctrl-C ends it, too",
            budget.errors(),
            self.max_errors
        ))
    }

    fn budget(&self) -> Budget {
        Budget::new(self.max_errors.0, self.load.rate, *self.load.duration + *self.load.recovery)
    }

    async fn drill(&self, plan: &Plan, narrator: Narrator) -> anyhow::Result<ExitCode> {
        let started = Timestamp::now();
        let load = Load::start(&plan.source.cluster, self.load.request(plan.node.clone())?).await?;
        let signals = Signals::new()?;
        let avoided = plan.fault.avoided_cluster(&plan.source.name).map(str::to_owned);
        let mut drill = Running {
            load,
            signals,
            narrator,
            phases: Phases::default(),
            budget: self.budget(),
            keep_going: self.keep_going,
            force: self.consent.force,
            avoided,
            errors: 0,
            progress: Some((Progress::start("drill"), self.load.total())),
        };
        let stop = drill.phases(plan, &self.load).await;
        drill.progress = None;
        let mut report = self.report(plan, &drill, started, stop.as_ref());
        let saved = self.folder.save(&mut report);
        match self.output {
            Format::Table | Format::Wide => print_line(format_args!("\n{}", report.text()))?,
            Format::Name => print_line(&report.id)?,
            Format::Json | Format::Yaml | Format::Ndjson | Format::JsonPath(_) => {
                if let Some(text) = self.output.document(&report)? {
                    print_line(text)?;
                }
            }
        }
        let path = saved?;
        drill.narrator.say(format_args!("\nReport: {}", path.with_extension("html").display()))?;
        match (report.result, stop) {
            (_, Some(Stop::Failed(error))) => Err(error),
            (DrillResult::Interrupted, _) => Ok(ExitCode::from(INTERRUPTED)),
            (DrillResult::BudgetExceeded, _) => Ok(ExitCode::from(PROBLEMS)),
            (DrillResult::Failed, _) => Ok(ExitCode::FAILURE),
            (DrillResult::Passed, _) => Ok(ExitCode::SUCCESS),
        }
    }

    fn report(&self, plan: &Plan, drill: &Running, started: Timestamp, stop: Option<&Stop>) -> Report {
        let measurement = measure(&drill.load.calls, drill.phases, drill.avoided.as_deref());
        let since_fault = measurement.phases.iter().skip(1).map(|phase| &phase.summary);
        let (calls, errors) = since_fault
            .fold((0, 0), |(calls, errors), summary| (calls + summary.calls, errors + summary.errors));
        let (result, message) = match stop {
            Some(Stop::Failed(error)) => (DrillResult::Failed, format!("{error:#}")),
            Some(Stop::Interrupted) => (DrillResult::Interrupted, String::new()),
            Some(Stop::TooManyErrors) if drill.phases.fault_on.is_none() => (
                DrillResult::BudgetExceeded,
                "the service fails without a fault, so there was none".to_owned(),
            ),
            Some(Stop::TooManyErrors) => {
                let message = "the fault ended early; --keep-going shows how long the errors last";
                (DrillResult::BudgetExceeded, message.to_owned())
            }
            None if calls == 0 => {
                (DrillResult::Failed, "no call was measured since the start of the fault".to_owned())
            }
            // There can be fewer calls than planned.
            None if drill.budget.allows(errors) && percent(errors, calls) <= self.max_errors.0 => {
                (DrillResult::Passed, String::new())
            }
            None => (DrillResult::BudgetExceeded, String::new()),
        };
        let (api_version, kind) = Report::version();
        Report {
            api_version,
            kind,
            id: String::new(),
            started: started.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            fault: plan.fault.to_string(),
            cluster: plan.fault.cluster(&plan.source.name).to_owned(),
            command: super::command_line(),
            service: self.load.service.clone(),
            source: format!("{}/{}", plan.source.name, drill.load.node),
            rate: self.load.rate,
            skipped: drill.load.skipped,
            result,
            message,
            budget: BudgetUse {
                max_percent: self.max_errors.0,
                max_errors: drill.budget.errors(),
                errors,
                calls,
            },
            measurement,
        }
    }
}

/// A drill with its load.
struct Running {
    load: Load,
    signals: Signals,
    narrator: Narrator,
    phases: Phases,
    budget: Budget,
    keep_going: bool,
    force: bool,
    /// The cluster whose backends clients should avoid.
    avoided: Option<String>,
    /// In this phase and the former ones since the start of the fault.
    errors: u32,
    /// With the planned time of all phases. `None` after them.
    progress: Option<(Progress, Duration)>,
}

impl Running {
    /// Runs all phases. Returns why the drill has ended early.
    async fn phases(&mut self, plan: &Plan, times: &LoadArgs) -> Option<Stop> {
        self.tell("calls without a fault");
        let mut stop = self.baseline(plan, times).await;
        if stop.is_none() {
            // Another drill may have started since the first check.
            stop = plan.lease.check_other_drills().await.err().map(Stop::Failed);
        }
        if stop.is_none() {
            self.errors = 0;
            self.phases.fault_on = Some(self.load.start.elapsed());
            // With dangers, the user has accepted nodes without the fault.
            stop = match plan.lease.inject(plan.dangers.is_empty()).await {
                Ok(missing) => {
                    self.tell("fault on");
                    let end = Instant::now() + *times.duration;
                    tokio::select! {
                        stop = self.watch(end) => stop,
                        error = plan.lease.keep(&missing) => Some(Stop::Failed(error)),
                    }
                }
                Err(error) => Some(Stop::Failed(error)),
            };
            stop = self.end_fault(plan, stop).await;
        }
        if matches!(stop, None | Some(Stop::TooManyErrors)) && self.phases.fault_off.is_some() {
            self.keep_going = true;
            let later = self.watch(Instant::now() + *times.recovery).await;
            stop = stop.or(later);
        }
        self.phases.end = self.load.start.elapsed();
        if !matches!(stop, Some(Stop::Interrupted | Stop::Failed(_))) {
            // Calls that are still open count, too.
            let _ = timeout(*times.timeout, async { while self.load.read().await.is_ok() {} }).await;
        }
        stop
    }

    /// Measures without the fault. Stops the drill if no call goes to the cluster with the fault: it would prove nothing.
    async fn baseline(&mut self, plan: &Plan, times: &LoadArgs) -> Option<Stop> {
        let cluster = plan.fault.cluster(&plan.source.name);
        let needs_calls = !self.force && !matches!(plan.fault, DrillFault::StoreLeader { .. });
        let mut end = self.load.start + *times.baseline;
        let latest = end + LONGER_BASELINE;
        while end <= latest {
            let stop = self.watch(end).await;
            if stop.is_some() || !needs_calls || self.load.calls.iter().any(|call| *call.cluster == *cluster)
            {
                return stop;
            }
            end += LONGER_BASELINE / 10;
        }
        Some(Stop::Failed(anyhow::anyhow!(
            "no call went to cluster {}, so the fault would prove nothing; `clusterctl status` shows drains and weights, and --force \
             starts the drill nevertheless",
            escaped(cluster)
        )))
    }

    /// Ends the fault. A second Ctrl-C leaves this to its lease.
    async fn end_fault(&mut self, plan: &Plan, stop: Option<Stop>) -> Option<Stop> {
        let removed = tokio::select! {
            removed = plan.lease.remove() => removed,
            () = self.signals.next() => {
                Err(anyhow::anyhow!("interrupted; the fault ends by itself within {} s", LEASE.as_secs()))
            }
        };
        self.phases.fault_off = Some(self.load.start.elapsed());
        match removed {
            Ok(()) => {
                self.tell("fault off");
                stop
            }
            Err(error) => {
                eprintln!("{} {error:#}", Mark::Bad);
                stop.or(Some(Stop::Failed(error)))
            }
        }
    }

    /// Reads calls until a time, or until the drill has to end.
    async fn watch(&mut self, until: Instant) -> Option<Stop> {
        loop {
            let count = tokio::select! {
                () = sleep_until(until) => return None,
                () = self.signals.next() => {
                    self.tell("interrupted");
                    return Some(Stop::Interrupted);
                }
                read = self.load.read() => match read {
                    Ok(count) => count,
                    Err(error) => return Some(Stop::Failed(error)),
                },
            };
            let from = self.phases.fault_on.unwrap_or_default();
            let new =
                self.load.calls.iter().rev().take(count).filter(|call| call.counts_at(self.phases) >= from);
            let failed = new.filter(|call| call.error.is_some()).count();
            self.errors = self.errors.saturating_add(u32::try_from(failed).unwrap_or(u32::MAX));
            if !self.keep_going && !self.budget.allows(self.errors) {
                self.tell("too many errors");
                return Some(Stop::TooManyErrors);
            }
            let now = self.load.start.elapsed();
            if let Some((progress, total)) = &self.progress {
                progress.set(now.as_secs(), total.as_secs());
            }
            let phases = Phases { end: now, ..self.phases };
            self.narrator.observe(&self.load.calls, phases, self.avoided.as_deref());
        }
    }

    fn tell(&mut self, event: &str) {
        self.narrator.event(self.load.start.elapsed(), event, &self.load.calls);
    }
}

/// Signals that end the program. It has to end the fault first.
struct Signals([Signal; 2]);

impl Signals {
    fn new() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot wait for signals");
        Ok(Self([listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        let received = tokio::select! {
            received = interrupt.recv() => received,
            received = terminate.recv() => received,
        };
        if received.is_none() {
            pending::<()>().await;
        }
    }
}

fn clusters(names: &[String]) -> String {
    let names: Vec<_> = names.iter().map(|name| escaped(name)).collect();
    format!("{} {}", if names.len() == 1 { "cluster" } else { "clusters" }, names.join(", "))
}

/// Asks the user. Without a terminal, the answer is no.
fn is_confirmed() -> anyhow::Result<bool> {
    Ok(crate::terminal::confirmation::ask("These are not the clusters of `demo up`. Start the drill?")?
        == Some(true))
}
