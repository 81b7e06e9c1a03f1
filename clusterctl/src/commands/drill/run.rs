//! `clusterctl drill run`: causes a fault on purpose, and measures what clients notice.
//!
//! ```text
//! baseline ─► fault, with a lease that this program renews ─► recovery ─► report
//!                └─ ends at once: too many errors, Ctrl-C, an unreachable cluster
//! ```

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use clap::Args;
use k8s_openapi::jiff::Timestamp;
use landbridge_api::load::RunRequest;
use landbridge_output::{API_VERSION, Format, Mark, Progress, eprintln, escaped, print_line};
use tokio::time::{Instant, sleep_until, timeout};

use super::external::{ExternalLoad, ExternalReport, ExternalTarget};
use super::fault::{DrillFault, FaultArgs, Percent, Place};
use super::history::Folder;
use super::lease::{LEASE, Stopped};
use super::load::Load;
use super::measure::{
    Budget, Call, Measurement, PhaseLoad, Phases, achieved_rate, measure, millis, percent,
};
use super::narrator::Narrator;
use super::preflight::{DrillRequest, Plan};
use super::report::{BudgetUse, DrillResult, KIND, Report, seconds};
use crate::client::contexts::Contexts;
use crate::terminal::completion::services;
use crate::terminal::signals::Signals;
use crate::{PROBLEMS, REFUSED, runtime};

/// Exit code after Ctrl-C, as in shells.
const INTERRUPTED: u8 = 130;
/// The maximum number of calls in a drill, because all calls are kept in memory.
const MAX_CALLS: u64 = 1_000_000;
/// The extra time for which the load generator runs, to cover injecting and removing the fault.
const MARGIN: Duration = Duration::from_secs(25);
/// The longest time by which the fault is postponed while no test call has reached the target
/// cluster. That cluster may still be recovering from another drill.
const MAX_BASELINE_EXTENSION: Duration = Duration::from_secs(5);
/// If the node that makes the test calls achieves less than this percentage of the requested
/// `--rate`, the drill report warns that the node was overloaded.
const OVERLOADED_RATE_PERCENT: u64 = 90;

/// Inject a fault and measure its impact on clients
///
/// A node calls the service continuously before, during and after the fault. The fault is removed
/// automatically after --duration, when the error budget is exceeded, on Ctrl-C, or within 10
/// seconds if clusterctl crashes.
///
/// Calls from a node do not use connection retries, so they show how long failover takes. Pods see
/// fewer errors.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Run {
    #[command(flatten, next_help_heading = "Faults (choose one)")]
    fault: FaultArgs,
    #[command(flatten, next_help_heading = "Options")]
    load: LoadArgs,
    /// Apply --cut, --loss or --delay only to traffic from the first cluster to the second
    #[arg(long)]
    one_way: bool,
    /// Error budget, as a percentage of the calls planned for --duration and --recovery. Exceeding
    /// it aborts the drill
    #[arg(long, default_value = "5%", value_name = "PERCENT")]
    max_errors: Percent,
    /// Maximum recovery time, from the start of the fault to the last failed call
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    max_recovery: humantime::Duration,
    /// Continue after the error budget is exceeded, to measure how long the errors last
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
  clusterctl drill run --kill b --service shop/cart --http / --max-recovery 3s

  # Do the clients in cluster a fail over when their own backends are gone?
  clusterctl drill run --remove-backends a --service shop/cart

  # Also measure an external client
  clusterctl drill run --kill b --service shop/cart --external http://www.mesh.example.com/

  # Only show what would happen
  clusterctl drill run --kill b --service shop/cart --dry-run

  # A slow path, a node that fails, and backends that refuse connections
  clusterctl drill run --delay a:b=100ms --service shop/cart
  clusterctl drill run --kill b/node1 --service shop/cart
  clusterctl drill run --refuse-backends b --service shop/cart

Exit codes:
  0    the errors are within --max-errors and --max-recovery
  1    failure
  3    too many errors, or errors for too long
  6    refused, because it needs --yes or --force
  130  interrupted, or stopped by `clusterctl drill stop`";

/// How the service is called, and when.
#[derive(Args, Clone, Debug)]
struct LoadArgs {
    /// Service to measure
    #[arg(long, value_name = "NAMESPACE/NAME", add = services())]
    service: String,
    /// Port of the service [default: its only TCP port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Send GET requests for this path [default: only open connections]
    #[arg(long, value_name = "PATH")]
    http: Option<String>,
    /// Also call this http:// URL or HOST:PORT from this machine, as an external client. The drill then
    /// also fails if these calls exceed --max-recovery
    #[arg(long, value_name = "TARGET")]
    external: Option<ExternalTarget>,
    /// Where to generate the load [default: a cluster without the fault]
    #[arg(long, value_name = "CLUSTER[/NODE]")]
    from: Option<Place>,
    /// Calls per second, each with a new connection
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Number of additional long-lived connections. Broken connections are reported, but do not
    /// count as errors
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=100))]
    long_lived: u32,
    /// Timeout per call
    #[arg(long, default_value = "1s", value_name = "DURATION")]
    timeout: humantime::Duration,
    /// Duration of the fault
    #[arg(long, default_value = "30s", value_name = "DURATION")]
    duration: humantime::Duration,
    /// How long to measure before the fault
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    baseline: humantime::Duration,
    /// How long to measure after the fault
    #[arg(long, default_value = "20s", value_name = "DURATION")]
    recovery: humantime::Duration,
}

#[derive(Args, Clone, Copy, Debug)]
struct Consent {
    /// Only check whether the drill is possible, and print what it would do
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation. Drills on `demo up` clusters never ask
    #[arg(short, long)]
    yes: bool,
    /// Start even if services would lose their last healthy backends, some nodes cannot inject the
    /// fault, or no call would be affected
    #[arg(long)]
    force: bool,
}

impl LoadArgs {
    fn total(&self) -> Duration {
        *self.baseline + *self.duration + *self.recovery
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            *self.duration >= Duration::from_secs(1),
            "--duration {}: use at least 1s",
            self.duration
        );
        ensure!(
            *self.baseline >= Duration::from_secs(1),
            "--baseline {}: use at least 1s",
            self.baseline
        );

        let calls = u64::from(self.rate).saturating_mul(self.total().as_secs());
        ensure!(
            calls <= MAX_CALLS,
            "{calls} calls are too many for one drill: use a lower --rate or a shorter --duration, for at most {MAX_CALLS}"
        );
        Ok(())
    }

    fn request(&self, node: String) -> anyhow::Result<RunRequest> {
        let timeout_millis =
            u32::try_from(self.timeout.as_millis()).context("--timeout is too long")?;
        let duration_seconds = (self.total() + MARGIN).as_secs();
        Ok(RunRequest {
            node,
            service: self.service.clone(),
            port: self.port.unwrap_or_default().into(),
            http_path: self.http.clone().unwrap_or_default(),
            rate: self.rate,
            long_lived: self.long_lived,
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
    /// Validates the fault flags and the load flags of the drill without contacting a cluster.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        self.fault.fault(self.one_way)?;
        self.load.check()
    }

    /// Returns a text that names the injected fault and the measured service.
    pub(super) fn subject(&self) -> anyhow::Result<String> {
        Ok(format!(
            "{}, {}",
            self.fault.fault(self.one_way)?,
            self.load.service
        ))
    }

    /// Plans the drill and runs it. A dangerous drill is refused without `--force`, and a drill
    /// outside the demo clusters needs the user's confirmation.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        self.check()?;
        let fault = self.fault.fault(self.one_way)?;
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let fault_id = format!("drill-{}-{}", now.as_millis(), std::process::id());

        runtime()?.block_on(async {
            let request = DrillRequest {
                fault,
                service: &self.load.service,
                from: self.load.from.as_ref(),
                fault_id: &fault_id,
                force: self.consent.force,
            };
            let plan = Plan::new(&self.contexts, request).await?;

            let mark = if self.consent.force {
                Mark::Warning
            } else {
                Mark::Bad
            };
            for danger in &plan.dangers {
                eprintln!("{mark} {danger}");
            }
            if !self.consent.force && !plan.dangers.is_empty() {
                eprintln!("nothing has changed; use --force to start the drill anyway");
                return Ok(ExitCode::from(REFUSED));
            }

            if let Some(target) = &self.load.external {
                target.check(*self.load.timeout).await?;
            }

            let narrator = Narrator::new(self.output);
            self.describe(&plan, &narrator)?;
            if self.consent.dry_run {
                return Ok(ExitCode::SUCCESS);
            }
            if !plan.is_demo && !self.consent.yes && !is_confirmed()? {
                eprintln!("nothing has changed; use --yes to start the drill without confirmation");
                return Ok(ExitCode::from(REFUSED));
            }

            self.folder.create()?;
            self.drill(&plan, narrator).await
        })
    }

    /// Prints the planned fault, the test load and the error budget before the drill starts.
    fn describe(&self, plan: &Plan, narrator: &Narrator) -> anyhow::Result<()> {
        let LoadArgs {
            service,
            rate,
            duration,
            baseline,
            recovery,
            ..
        } = &self.load;
        let node = if plan.node.is_empty() {
            "a node of"
        } else {
            &format!("node {} of", escaped(&plan.node))
        };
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

        let budget = self.limit().budget(*rate);
        let consequence = if self.keep_going {
            "are too many"
        } else {
            "end the fault"
        };
        narrator.say(format_args!(
            "Limit: more than {} errors ({}) {consequence}; Ctrl-C ends it, too",
            budget.errors(),
            self.max_errors
        ))
    }

    fn limit(&self) -> Limit {
        let LoadArgs {
            rate,
            duration,
            recovery,
            ..
        } = self.load;
        Limit {
            max_percent: self.max_errors.0,
            rate,
            time: *duration + *recovery,
        }
    }

    /// Starts the load generator and the progress bar, and returns the initial state of the drill.
    async fn start_load(&self, plan: &Plan, narrator: Narrator) -> anyhow::Result<Running> {
        let load = Load::start(
            &plan.source.cluster,
            self.load.request(plan.node.clone())?,
            plan.target_node.clone(),
        )
        .await?;
        let signals = Signals::new()?;
        let avoided = plan.fault.avoided(&plan.source.name);

        let external_target = self.load.external.clone();
        Ok(Running {
            external: external_target
                .map(|target| ExternalLoad::start(target, load.start, *self.load.timeout)),
            load,
            signals,
            narrator,
            phases: Phases::default(),
            limit: self.limit(),
            timeout: *self.load.timeout,
            aborted: 0,
            keep_going: self.keep_going,
            force: self.consent.force,
            avoided,
            errors: 0,
            calls: 0,
            baseline_calls: 0,
            progress: Some(Progress::start("drill")),
            planned_duration: self.load.total(),
        })
    }

    /// Runs the drill, and then saves and prints its report.
    async fn drill(&self, plan: &Plan, narrator: Narrator) -> anyhow::Result<ExitCode> {
        let started = Timestamp::now();
        let mut drill = self.start_load(plan, narrator).await?;

        // Save a preliminary report, so that the drill leaves a record if this program is killed.
        let mut unfinished = Report {
            result: DrillResult::Unfinished,
            message: String::new(),
            ..self.report(plan, &drill, started, None)
        };
        self.folder.save(&mut unfinished)?;

        let stop = drill.phases(plan, self).await;
        drill.progress = None;

        let mut report = Report {
            id: unfinished.id,
            ..self.report(plan, &drill, started, stop.as_ref())
        };
        // Print the report even if it cannot be saved.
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
        drill.narrator.say(format_args!(
            "\nReport: {}",
            path.with_extension("html").display()
        ))?;

        match (report.result, stop) {
            (_, Some(Stop::Failed(error))) => Err(error),
            (DrillResult::Interrupted, _) => Ok(ExitCode::from(INTERRUPTED)),
            (DrillResult::BudgetExceeded | DrillResult::TooSlow, _) => Ok(ExitCode::from(PROBLEMS)),
            (DrillResult::Failed | DrillResult::Unfinished, _) => Ok(ExitCode::FAILURE),
            (DrillResult::Passed, _) => Ok(ExitCode::SUCCESS),
        }
    }

    /// Sums up the test calls and errors that count against the drill's error budget.
    fn budget_use(&self, drill: &Running, measurement: &Measurement) -> BudgetUse {
        let mut budget = BudgetUse {
            max_percent: self.max_errors.0,
            max_errors: drill.budget().errors(),
            errors: 0,
            calls: 0,
        };
        // Skip the baseline phase, because errors before the fault do not count against the error
        // budget.
        for phase in measurement.phases.iter().skip(1) {
            budget.calls += phase.summary.calls;
            budget.errors += phase.summary.errors;
        }
        budget
    }

    /// Decides whether the drill has passed. Returns the result and an explanation, which may be
    /// empty. `stop` is the reason why the drill ended early, if it did.
    fn verdict(
        &self,
        drill: &Running,
        measurement: &Measurement,
        budget: BudgetUse,
        external: Option<&ExternalReport>,
        stop: Option<&Stop>,
    ) -> (DrillResult, String) {
        let BudgetUse { errors, calls, .. } = budget;
        // Check the error percentage as well as the error count, because the node may have made
        // fewer test calls than planned.
        let is_within_budget =
            drill.budget().allows(errors) && percent(errors, calls) <= self.max_errors.0;
        let is_too_slow = recovery_millis(measurement) > millis(*self.max_recovery);
        let is_too_slow_outside = external.is_some_and(|external| {
            let recover_millis = external.recover_millis;
            recover_millis.is_none_or(|recover_millis| recover_millis > millis(*self.max_recovery))
        });

        match stop {
            Some(Stop::Failed(error)) => (DrillResult::Failed, format!("{error:#}")),
            Some(Stop::Interrupted) => (DrillResult::Interrupted, String::new()),
            Some(Stop::TooManyErrors) if drill.phases.fault_on.is_none() => (
                DrillResult::BudgetExceeded,
                "the service already fails without a fault, so no fault was injected; the calls come \
                 from a node, and `clusterctl why` shows whether a policy denies them"
                    .to_owned(),
            ),
            Some(Stop::TooManyErrors) => {
                let message = "the fault ended early; --keep-going shows how long the errors last";
                (DrillResult::BudgetExceeded, message.to_owned())
            }
            None if calls == 0 => (
                DrillResult::Failed,
                "no call was measured since the start of the fault".to_owned(),
            ),
            None if !is_within_budget => (DrillResult::BudgetExceeded, String::new()),
            None if is_too_slow => (
                DrillResult::TooSlow,
                format!(
                    "calls failed for more than {} (--max-recovery)",
                    self.max_recovery
                ),
            ),
            None if is_too_slow_outside => (
                DrillResult::TooSlow,
                format!("external clients did not recover within {} (--max-recovery)", self.max_recovery),
            ),
            None => (DrillResult::Passed, String::new()),
        }
    }

    /// Builds the drill report from the test calls made so far. `stop` is the reason why the drill
    /// ended early, if it did.
    fn report(
        &self,
        plan: &Plan,
        drill: &Running,
        started: Timestamp,
        stop: Option<&Stop>,
    ) -> Report {
        let measurement = measure(&drill.load.calls, drill.phases, drill.avoided.as_deref());
        let budget = self.budget_use(drill, &measurement);
        let external = drill
            .external
            .as_ref()
            .and_then(|load| load.report(drill.phases));
        let (result, message) = self.verdict(drill, &measurement, budget, external.as_ref(), stop);

        let mut report = Report {
            api_version: API_VERSION.to_owned(),
            kind: KIND.to_owned(),
            id: String::new(),
            started: started.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            fault: plan.fault.to_string(),
            cluster: plan.fault.cluster(&plan.source.name).to_owned(),
            command: super::command_line(),
            service: self.load.service.clone(),
            source: format!("{}/{}", plan.source.name, drill.load.node),
            rate: self.load.rate,
            notes: Vec::new(),
            skipped: drill.load.skipped,
            result,
            message,
            budget,
            external,
            measurement,
        };
        report.notes = self.notes(drill, report.measured_rate());
        report
    }

    /// Returns the report's notes on broken connections and on the limits of the measurement.
    fn notes(&self, drill: &Running, measured_rate: u64) -> Vec<String> {
        let Some(fault_start) = drill.phases.fault_on else {
            return Vec::new();
        };
        let LoadArgs {
            rate,
            long_lived,
            http,
            ..
        } = &self.load;

        let mut notes = Vec::new();
        if *long_lived > 0 {
            notes.push(long_lived_note(
                &drill.load.broken,
                *long_lived,
                fault_start,
            ));
        }
        if drill.aborted > 0 {
            notes.push(format!(
                "agents closed {} connections of real clients, whose backend was lost",
                drill.aborted
            ));
        }
        if http.is_none() {
            notes.push(
                "only handshakes were tested, which a hanging process completes; \
                 --http sends requests"
                    .to_owned(),
            );
        }
        if measured_rate * 100 < u64::from(*rate) * OVERLOADED_RATE_PERCENT {
            notes.push(format!(
                "the node made {measured_rate} calls per second instead of {rate}, \
                 because it is overloaded"
            ));
        }
        notes
    }
}

/// Returns how many milliseconds the service took to recover from the injected fault. If the test
/// calls never stopped failing, returns the duration of the fault.
fn recovery_millis(measurement: &Measurement) -> u64 {
    let fault_millis = measurement
        .phases
        .get(1)
        .map_or(0, |fault| fault.end_millis - fault.start_millis);
    measurement.times.recover_millis.unwrap_or(fault_millis)
}

/// Describes the long-lived connections that have broken since the start of the fault.
fn long_lived_note(broken_connections: &[Call], open_count: u32, fault_start: Duration) -> String {
    let hang_millis: Vec<_> = broken_connections
        .iter()
        .filter(|connection| connection.start + connection.duration >= fault_start)
        .map(|connection| millis(connection.duration))
        .collect();
    let Some(&longest_millis) = hang_millis.iter().max() else {
        return format!("long-lived connections: none of {open_count} broke");
    };

    format!(
        "long-lived connections: {} broke, with {open_count} open at a time; \
         they hung for up to {}",
        hang_millis.len(),
        seconds(longest_millis)
    )
}

/// The inputs of a drill's error budget: the percentage of test calls that may fail
/// (`--max-errors`), and the planned rate and duration of the calls.
#[derive(Clone, Copy)]
struct Limit {
    max_percent: f64,
    /// The planned number of test calls per second.
    rate: u32,
    time: Duration,
}

impl Limit {
    fn budget(self, rate: u32) -> Budget {
        Budget::new(self.max_percent, rate, self.time)
    }

    /// Whether the share of failed calls is above the limit.
    fn is_exceeded_by(self, errors: u32, calls: u32) -> bool {
        percent(errors, calls) > self.max_percent
    }
}

/// The state of a drill in progress.
struct Running {
    load: Load,
    external: Option<ExternalLoad>,
    signals: Signals,
    narrator: Narrator,
    phases: Phases,
    limit: Limit,
    /// The timeout of a single test call to the service.
    timeout: Duration,
    /// The number of real client connections that agents have closed since the start of the fault.
    aborted: u64,
    keep_going: bool,
    force: bool,
    /// The `CLUSTER[/NODE]` that the fault affects, and whose backends clients are therefore
    /// expected to stop using.
    avoided: Option<String>,
    /// The number of failed calls. The count restarts when the fault is injected.
    errors: u32,
    /// The number of calls, including failed calls. The count restarts when the fault is injected.
    calls: u32,
    baseline_calls: u32,
    /// The drill's progress bar, or `None` once the drill has finished.
    progress: Option<Progress>,
    /// The planned total duration of the drill's baseline, fault and recovery phases.
    planned_duration: Duration,
}

impl Running {
    /// Runs all phases of the drill, and counts the connections of real clients that agents closed
    /// meanwhile. Returns the reason if the drill ends early.
    async fn phases(&mut self, plan: &Plan, run: &Run) -> Option<Stop> {
        let times = &run.load;
        self.tell("calls without a fault");
        let aborted_before = plan.lease.aborted_connections().await;

        let stop = self.run_phases(plan, times).await;
        self.phases.end = self.load.start.elapsed();

        let was_cut_short = matches!(stop, Some(Stop::Interrupted | Stop::Failed(_)));
        if !was_cut_short {
            // Wait for the test calls that are still in flight, so that the report includes their
            // results.
            let _ = timeout(*times.timeout, async {
                while self.load.read().await.is_ok() {}
            })
            .await;

            let aborted_after = plan.lease.aborted_connections().await;
            self.aborted = aborted_before
                .iter()
                .filter_map(|(node, before)| aborted_after.get(node)?.checked_sub(*before))
                .sum();
        }
        stop
    }

    /// Measures the service before, during and after the fault. Returns the reason for an early
    /// end.
    async fn run_phases(&mut self, plan: &Plan, times: &LoadArgs) -> Option<Stop> {
        if let Some(stop) = self.baseline(plan, times).await {
            return Some(stop);
        }

        // The budget of the whole drill is too large to stop a short baseline. With this share of
        // errors, the fault would disturb real clients for a drill that can only fail.
        if !self.keep_going && self.limit.is_exceeded_by(self.errors, self.calls) {
            self.tell("too many errors");
            return Some(Stop::TooManyErrors);
        }

        // Look for other drills again, because one may have started during the baseline phase.
        if let Err(error) = plan.lease.check_other_drills().await {
            return Some(Stop::Failed(error));
        }

        let fault_stop = self.fault_phase(plan, *times.duration).await;
        if matches!(fault_stop, Some(Stop::Interrupted | Stop::Failed(_))) {
            return fault_stop;
        }

        // Measure the whole recovery even if the error budget is spent, because the fault is over.
        self.keep_going = true;
        let recovery_stop = self.watch(Instant::now() + *times.recovery).await;
        fault_stop.or(recovery_stop)
    }

    /// Runs the baseline phase. Stops the drill if the fault would affect none of the calls,
    /// because such a drill would prove nothing.
    async fn baseline(&mut self, plan: &Plan, times: &LoadArgs) -> Option<Stop> {
        let cluster = plan.fault.cluster(&plan.source.name);
        let needs_calls = !self.force && !matches!(plan.fault, DrillFault::StoreLeader { .. });
        let is_isolated = plan.fault.affects_all_peers_of(&plan.source.name);

        let mut end = self.load.start + *times.baseline;
        let latest_end = end + MAX_BASELINE_EXTENSION;
        while end <= latest_end {
            let stop = self.watch(end).await;
            // A fault normally affects the test calls to its target cluster. If it isolates the
            // calling cluster itself, it affects the calls to all other clusters instead.
            let is_affected = |call: &Call| {
                !call.cluster.is_empty() && (*call.cluster == *cluster) != is_isolated
            };
            if stop.is_some() || !needs_calls || self.load.calls.iter().any(is_affected) {
                return stop;
            }
            end += MAX_BASELINE_EXTENSION / 10;
        }

        let cluster = escaped(cluster);
        let source = escaped(&plan.source.name);
        Some(Stop::Failed(anyhow::anyhow!(
            "no call {} cluster {cluster}, so the fault would prove nothing; `clusterctl status` shows drains, weights and avoided paths, \
             --remove-backends {source} removes the backends in the clients' own cluster, and --force starts the drill anyway",
            if is_isolated { "left" } else { "went to" }
        )))
    }

    /// Injects the fault, renews its lease for `duration` or until the drill stops, and removes it.
    async fn fault_phase(&mut self, plan: &Plan, duration: Duration) -> Option<Stop> {
        self.errors = 0;
        self.baseline_calls = std::mem::take(&mut self.calls);
        self.phases.fault_on = Some(self.load.start.elapsed());

        // Fail the drill if any node does not apply the fault, unless the user has already
        // overridden a failed safety check with `--force`.
        let needs_all_nodes = plan.dangers.is_empty();
        let stop = match plan.lease.inject(needs_all_nodes).await {
            Ok(missing_nodes) => {
                self.tell("fault on");
                let end = Instant::now() + duration;
                tokio::select! {
                    stop = self.watch(end) => stop,
                    error = plan.lease.keep(&missing_nodes) => {
                        if error.is::<Stopped>() {
                            Some(Stop::Interrupted)
                        } else {
                            Some(Stop::Failed(error))
                        }
                    }
                }
            }
            Err(error) => Some(Stop::Failed(error)),
        };
        self.end_fault(plan, stop).await
    }

    /// Removes the fault. After a second Ctrl-C, the fault is left to expire with its lease.
    async fn end_fault(&mut self, plan: &Plan, stop: Option<Stop>) -> Option<Stop> {
        let removed = tokio::select! {
            removed = plan.lease.remove() => removed,
            () = self.signals.next() => {
                Err(anyhow::anyhow!("interrupted; the fault expires within {} s", LEASE.as_secs()))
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

    /// Collects test call results and prints the drill's progress until the given time. Returns
    /// early with a reason on Ctrl-C, if the load generator fails, or if the error budget is
    /// exceeded.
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

            self.count_new_calls(count);
            if !self.keep_going && !self.budget().allows(self.errors) {
                self.tell("too many errors");
                return Some(Stop::TooManyErrors);
            }

            let now = self.load.start.elapsed();
            if let Some(progress) = &self.progress {
                progress.set(now.as_secs(), self.planned_duration.as_secs());
            }
            let phases = Phases {
                end: now,
                ..self.phases
            };
            self.narrator.observe(
                &self.load.calls,
                phases,
                self.avoided.as_deref(),
                self.timeout,
            );
        }
    }

    /// Adds the last `count` test calls to the call and error counters. Once the fault is injected,
    /// late results from the baseline phase are ignored.
    fn count_new_calls(&mut self, count: usize) {
        let counted_since = self.phases.fault_on.unwrap_or_default();
        for call in self.load.calls.iter().rev().take(count) {
            if call.counts_at(self.phases) >= counted_since {
                self.calls = self.calls.saturating_add(1);
                self.errors = self.errors.saturating_add(call.error.is_some().into());
            }
        }
    }

    /// Returns how many test calls may fail. The budget shrinks if the calling node is busy and
    /// makes fewer calls than planned.
    fn budget(&self) -> Budget {
        let now = if self.phases.end.is_zero() {
            self.load.start.elapsed()
        } else {
            self.phases.end
        };
        let rate = self.phases.fault_on.map_or(self.limit.rate, |fault_start| {
            achieved_rate(
                self.limit.rate,
                [
                    PhaseLoad {
                        calls: self.baseline_calls,
                        duration: fault_start,
                    },
                    PhaseLoad {
                        calls: self.calls,
                        duration: now.saturating_sub(fault_start),
                    },
                ],
            )
        });
        self.limit.budget(rate)
    }

    fn tell(&mut self, event: &str) {
        self.narrator
            .event(self.load.start.elapsed(), event, &self.load.calls);
    }
}

fn clusters(names: &[String]) -> String {
    let names: Vec<_> = names.iter().map(|name| escaped(name)).collect();
    format!(
        "{} {}",
        if names.len() == 1 {
            "cluster"
        } else {
            "clusters"
        },
        names.join(", ")
    )
}

/// Asks the user to confirm the drill. Without a terminal, the drill counts as not confirmed.
fn is_confirmed() -> anyhow::Result<bool> {
    Ok(crate::terminal::confirmation::ask(
        "These are not the clusters of `demo up`. Start the drill?",
    )? == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_fault_is_injected_if_the_baseline_is_above_the_limit() {
        let limit = Limit {
            max_percent: 5.0,
            rate: 20,
            time: Duration::from_secs(50),
        };

        for (errors, calls, may_start) in [(0, 0, true), (10, 200, true), (19, 200, false)] {
            let is_exceeded = limit.is_exceeded_by(errors, calls);
            assert_eq!(!is_exceeded, may_start, "{errors} of {calls}");
        }
    }
}
