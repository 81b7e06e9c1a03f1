//! Prints flows in the formats of `hubble observe`.

use clap::ValueEnum;
use landbridge_api::hubble::flow::Flow;
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_flows::{FlowJson, FlowText};
use landbridge_output::{Mark, eprintln, escaped, print_line, print_table};
use prost::Message;

const HEADER: [&str; 8] = [
    "TIMESTAMP",
    "SOURCE",
    "DESTINATION",
    "TYPE",
    "VERDICT",
    "SUMMARY",
    "POLICY",
    "NODE",
];

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// One line per flow
    Compact,
    /// Aligned columns
    Table,
    /// One line per field
    Dict,
    /// One JSON object per flow, in the format of `hubble observe -o json`
    #[value(aliases = ["jsonpb", "ndjson"])]
    Json,
}

pub(super) struct Printer {
    format: Format,
    shows_node: bool,
    json: FlowJson,
    /// Rows buffered for table output, because column widths depend on all rows.
    rows: Vec<[String; 8]>,
}

impl Printer {
    pub(super) fn new(format: Format, shows_node: bool) -> Self {
        Self {
            format,
            shows_node,
            json: FlowJson::default(),
            rows: Vec::new(),
        }
    }

    /// Prints a protobuf-encoded flow in the selected format, or buffers it for table output.
    /// `response` is the API message that carried the flow, and provides its time and node name.
    pub(super) fn print(
        &mut self,
        response: &GetFlowsResponse,
        encoded: &[u8],
    ) -> anyhow::Result<()> {
        if self.format == Format::Json {
            let Some(flow) = self.json.encode(response, encoded) else {
                report_malformed(response);
                return Ok(());
            };
            return print_line(flow);
        }

        let Ok(flow) = Flow::decode(encoded) else {
            report_malformed(response);
            return Ok(());
        };
        let text = FlowText::new(&flow);
        if self.format == Format::Compact {
            return print_line(escaped(&text.line(response, self.shows_node)));
        }

        let FlowText {
            source,
            destination,
            event,
            verdict,
            summary,
            policy,
            ..
        } = text;
        let time = FlowText::time(response);
        let row = [
            time.as_str(),
            &source,
            &destination,
            &event,
            verdict,
            &summary,
            &policy,
            response.node_name.as_str(),
        ]
        .map(escaped);
        if self.format == Format::Table {
            self.rows.push(row);
            return Ok(());
        }

        // The remaining format is `dict`, which prints one line per non-empty field.
        let fields = HEADER
            .into_iter()
            .zip(&row)
            .filter(|(_, value)| !value.is_empty());
        let lines: Vec<_> = fields
            .map(|(name, value)| format!("{name:>12}: {value}"))
            .collect();
        print_line(format_args!("{}\n------------", lines.join("\n")))
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        if self.format == Format::Table {
            print_table(HEADER, self.rows)
        } else {
            Ok(())
        }
    }
}

/// Reports a malformed flow without failing, so that the remaining flows are still shown.
fn report_malformed(response: &GetFlowsResponse) {
    eprintln!(
        "{} node {} has sent a malformed flow",
        Mark::Bad,
        escaped(&response.node_name)
    );
}

#[cfg(test)]
mod tests {
    use landbridge_api::Timestamp;

    use super::*;

    #[test]
    fn flows_of_other_machines_cannot_stop_the_output() {
        for seconds in [i64::MIN, -1, 7, i64::MAX] {
            let time = Some(Timestamp {
                seconds,
                nanos: 999_999_999,
            });
            let response = GetFlowsResponse {
                time,
                ..GetFlowsResponse::default()
            };
            let flow = Flow {
                summary: "\u{1b}[2J".to_owned(),
                time,
                ..Flow::default()
            };
            for format in Format::value_variants() {
                let mut printer = Printer::new(*format, true);
                printer.print(&response, &flow.encode_to_vec()).unwrap();
                printer.print(&response, b"garbage").unwrap();
            }
        }
    }
}
