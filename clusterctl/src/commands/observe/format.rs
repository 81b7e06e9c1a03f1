//! Prints flows in the formats of `hubble observe`.

use std::time::SystemTime;

use anyhow::Context as _;
use clap::ValueEnum;
use landbridge_api::hubble::DESCRIPTORS;
use landbridge_api::hubble::flow::Flow;
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_output::{Mark, eprintln, escaped, print_line, print_table};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Value, json};

use super::text::FlowText;

/// The year 10000, in seconds since 1970.
const MAX_SECONDS: i64 = 253_402_300_800;
const HEADER: [&str; 8] =
    ["TIMESTAMP", "SOURCE", "DESTINATION", "TYPE", "VERDICT", "SUMMARY", "POLICY", "NODE"];

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// One line for each flow
    Compact,
    /// Aligned columns
    Table,
    /// One line for each field
    Dict,
    /// One JSON object for each flow, as from `hubble observe -o json`
    #[value(aliases = ["jsonpb", "ndjson"])]
    Json,
}

pub(super) struct Printer {
    format: Format,
    shows_node: bool,
    json: FlowJson,
    /// For tables, which need all rows.
    rows: Vec<[String; 8]>,
}

impl Printer {
    pub(super) fn new(format: Format, shows_node: bool) -> anyhow::Result<Self> {
        Ok(Self { format, shows_node, json: FlowJson::new()?, rows: Vec::new() })
    }

    /// Prints an encoded flow. `response` is its envelope.
    pub(super) fn print(&mut self, response: &GetFlowsResponse, encoded: &[u8]) -> anyhow::Result<()> {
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
        let time = humantime::format_rfc3339_millis(time(response)).to_string();
        let FlowText { source, destination, is_reply, event, verdict, summary, policy } =
            FlowText::new(&flow);
        let node = &response.node_name;
        if self.format == Format::Compact {
            let node = if self.shows_node { format!(" [{node}]") } else { String::new() };
            let arrow = if is_reply { "<-" } else { "->" };
            let policy = if policy.is_empty() { policy } else { format!(", {policy}") };
            let line =
                format!("{time}{node}: {source} {arrow} {destination} {event} {verdict} ({summary}){policy}");
            return print_line(escaped(&line));
        }
        let row =
            [time.as_str(), &source, &destination, &event, verdict, &summary, &policy, node].map(escaped);
        if self.format == Format::Table {
            self.rows.push(row);
            return Ok(());
        }
        let fields = HEADER.into_iter().zip(&row).filter(|(_, value)| !value.is_empty());
        let lines: Vec<_> = fields.map(|(name, value)| format!("{name:>12}: {value}")).collect();
        print_line(format_args!("{}\n------------", lines.join("\n")))
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        if self.format == Format::Table { print_table(HEADER, self.rows) } else { Ok(()) }
    }
}

/// Writes flows as `hubble observe -o json` does.
pub(crate) struct FlowJson(MessageDescriptor);

impl FlowJson {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let messages =
            DescriptorPool::decode(DESCRIPTORS).context("the definitions of Hubble are invalid")?;
        Ok(Self(messages.get_message_by_name("flow.Flow").context("Hubble has no flows")?))
    }

    /// Converts an encoded flow. `response` is its envelope. `None` if it is malformed.
    pub(crate) fn encode(&self, response: &GetFlowsResponse, encoded: &[u8]) -> Option<Value> {
        // Hubble keeps the names of fields, such as `node_name`.
        let options = SerializeOptions::new().use_proto_field_name(true);
        let flow = DynamicMessage::decode(self.0.clone(), encoded).ok()?;
        let flow = flow.serialize_with_options(serde_json::value::Serializer, &options).ok()?;
        let time = humantime::format_rfc3339_nanos(time(response)).to_string();
        Some(json!({ "flow": flow, "node_name": response.node_name, "time": time }))
    }
}

/// One bad flow does not hide the others.
fn report_malformed(response: &GetFlowsResponse) {
    eprintln!("{} node {} has sent a malformed flow", Mark::Bad, escaped(&response.node_name));
}

/// Returns the time of a flow. Later years than 9999 cannot be printed.
fn time(response: &GetFlowsResponse) -> SystemTime {
    let time = response.time.filter(|time| (0..MAX_SECONDS).contains(&time.seconds));
    time.and_then(|time| SystemTime::try_from(time).ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use landbridge_api::Timestamp;

    use super::*;

    #[test]
    fn flows_of_other_machines_cannot_stop_the_output() {
        for seconds in [i64::MIN, -1, 7, i64::MAX] {
            let time = Some(Timestamp { seconds, nanos: 999_999_999 });
            let response = GetFlowsResponse { time, ..GetFlowsResponse::default() };
            let flow = Flow { summary: "\u{1b}[2J".to_owned(), time, ..Flow::default() };
            for format in Format::value_variants() {
                let mut printer = Printer::new(*format, true).unwrap();
                printer.print(&response, &flow.encode_to_vec()).unwrap();
                printer.print(&response, b"garbage").unwrap();
            }
        }
    }
}
