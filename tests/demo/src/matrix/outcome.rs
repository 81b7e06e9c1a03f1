//! The result of one fault, and its text.

use std::fmt;

use super::agreement::{Comparison, Tool};
use super::faults::Fault;
use super::verdict::CellOutcome;

/// The most lines of `status` that are shown. A failed backend causes one or two for each service.
const MAX_STATUS_LINES: usize = 8;

/// What happened during one fault.
#[derive(Debug)]
pub struct Outcome {
    pub fault: Fault,
    /// Four cells for each kind of client, in the order of the table's columns.
    pub cells: Vec<CellOutcome>,
    pub(super) comparison: Comparison,
}

impl Outcome {
    /// Whether all cells have met their expectations, and all commands have agreed with them.
    pub fn has_passed(&self) -> bool {
        self.failed_cells() == 0 && self.comparison.disagreements.is_empty()
    }

    /// One line with the verdict.
    pub fn summary(&self) -> String {
        if self.has_passed() {
            return format!("✓ {}: all {} cells pass", self.fault, self.cells.len());
        }
        format!(
            "✗ {}: {} of {} cells fail, and clusterctl disagrees {} times",
            self.fault,
            self.failed_cells(),
            self.cells.len(),
            self.comparison.disagreements.len()
        )
    }

    pub(super) fn failed_cells(&self) -> usize {
        let failed = self.cells.iter().filter(|cell| cell.violation.is_some());
        failed.count()
    }

    fn write_table(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  FAILED/COUNTED   NEW IPv4    NEW IPv6    LONG IPv4   LONG IPv6   DISAGREES"
        )?;
        for cells in self.cells.chunk_by(|a, b| a.cell.client == b.cell.client) {
            let client = cells[0].cell.client;
            let figures = cells.iter().map(|cell| {
                let mark = if cell.violation.is_some() { " ✗" } else { "" };
                format!("{:12}", format!("{}/{}{mark}", cell.failed, cell.counted))
            });
            let figures: String = figures.collect();

            let tools: Vec<_> = (self.comparison.disagreements.iter())
                .filter(|disagreement| disagreement.client == Some(client))
                .map(|disagreement| disagreement.tool.to_string())
                .collect();
            let row = format!("  {:17}{figures}{}", client.name, tools.join(", "));
            writeln!(f, "{}", row.trim_end())?;
        }
        Ok(())
    }

    fn write_details(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for outcome in &self.cells {
            if let Some(violation) = &outcome.violation {
                writeln!(f, "  ✗ {}: {violation}", outcome.cell)?;
            }
        }

        let disagreements = &self.comparison.disagreements;
        for disagreement in disagreements {
            let repeats_status = disagreement.tool == Tool::Services
                && disagreements
                    .iter()
                    .any(|other| other.tool == Tool::Status && other.client == disagreement.client);
            if !repeats_status {
                let subject = disagreement.client.map_or("the mesh", |client| client.name);
                let tool = disagreement.tool;
                writeln!(f, "  ✗ `{tool}` about {subject}: {}", disagreement.text)?;
            }
        }

        let lines = &self.comparison.status_lines;
        writeln!(f, "  `status` has {} problems and warnings", lines.len())?;
        for line in lines.iter().take(MAX_STATUS_LINES) {
            writeln!(f, "    {line}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.summary())?;
        self.write_table(f)?;
        if !self.has_passed() {
            self.write_details(f)?;
        }
        Ok(())
    }
}
