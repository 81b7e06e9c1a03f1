//! Lets each part of the agent fill in its own section of the node report.

use landbridge_daemon::latest;
use landbridge_kvstore_schema::NodeReport;
use tokio::sync::watch;

type Section = Box<dyn FnMut(&mut NodeReport) + Send + Sync>;

/// The functions that fill in each new report. They run in the order in which they were added.
#[derive(Default)]
pub(crate) struct ReportSections(Vec<Section>);

impl ReportSections {
    /// Registers a function that fills in part of the node report without reading any task's state,
    /// for example from a fixed setting.
    pub(crate) fn add(&mut self, fill_in: impl FnMut(&mut NodeReport) + Send + Sync + 'static) {
        self.0.push(Box::new(fill_in));
    }

    /// Registers a function that fills in part of the node report from a task's latest state.
    ///
    /// `fill_in` gets a copy of the state, so the report never holds a lock that a task waits for.
    pub(crate) fn follow<T>(&mut self, state: watch::Receiver<T>, fill_in: fn(&mut NodeReport, T))
    where
        T: Clone + Send + Sync + 'static,
    {
        self.add(move |report| fill_in(report, latest(&state)));
    }

    pub(crate) fn fill_in(&mut self, report: &mut NodeReport) {
        for section in &mut self.0 {
            section(report);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{LazyLock, mpsc};
    use std::thread;

    use super::*;

    #[test]
    fn a_report_does_not_deadlock_with_the_writers_of_its_sources() {
        static STATE: LazyLock<watch::Sender<u64>> = LazyLock::new(|| watch::Sender::new(1));

        let mut sections = ReportSections::default();
        sections.follow(STATE.subscribe(), |report, count| {
            // This write would wait forever if the section still held the channel's lock.
            STATE.send_replace(count + 1);
            report.audit.audited = count;
        });
        sections.follow(STATE.subscribe(), |report, count| {
            report.aborted_connections = count;
        });

        let (sender, reports) = mpsc::channel();
        thread::spawn(move || {
            let mut report = NodeReport::default();
            sections.fill_in(&mut report);
            sender.send(report).unwrap();
        });

        let report = reports
            .recv_timeout(landbridge_lab::WAIT_TIMEOUT)
            .expect("the report is deadlocked");
        assert_eq!(report.audit.audited, 1);
        assert_eq!(report.aborted_connections, 2);
    }
}
