//! The output formats of the flag `-o`.

use std::ffi::OsStr;

use anyhow::Context as _;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser, ValueParserFactory};
use clap::{Arg, Command};
use serde::Serialize;
use serde_json::Value;

use crate::Template;

/// The format in which a command prints its result, as selected with `-o`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Table,
    Wide,
    Name,
    Json,
    Yaml,
    Ndjson,
    JsonPath(&'static Template),
}

/// The formats that take no argument, each with its command-line name and help text.
const FORMATS: [(Format, &str, &str); 6] = [
    (Format::Table, "table", "Aligned columns"),
    (Format::Wide, "wide", "More columns"),
    (Format::Json, "json", "One JSON document"),
    (Format::Yaml, "yaml", "One YAML document"),
    (Format::Name, "name", "Only names, one on each line"),
    (Format::Ndjson, "ndjson", "One line of JSON for each item"),
];

impl Format {
    /// Returns the parser for commands that print no columns. It rejects `wide` and `name`.
    pub const fn without_columns() -> FormatParser {
        FormatParser { has_columns: false }
    }

    /// Whether the format is meant for human readers, so that hints and warnings may be printed too.
    pub const fn is_for_people(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Whether this output format prints only part of a command's result, and so may hide details
    /// such as which clusters were unreachable.
    pub const fn is_excerpt(self) -> bool {
        matches!(self, Self::Name | Self::Ndjson | Self::JsonPath(_))
    }

    /// Renders `value` as a machine-readable document. Returns `None` for `table`, `wide` and `name`.
    ///
    /// # Errors
    /// If the value cannot be written in the format.
    pub fn document(self, value: &impl Serialize) -> anyhow::Result<Option<String>> {
        const NO_JSON: &str = "cannot write the result as JSON";

        let text = match self {
            Self::Json => serde_json::to_string_pretty(value).context(NO_JSON)?,
            Self::Yaml => {
                serde_saphyr::to_string(value).context("cannot write the result as YAML")?
            }
            Self::Ndjson => {
                let document = serde_json::to_value(value).context(NO_JSON)?;
                let items = document["items"]
                    .as_array()
                    .map_or(std::slice::from_ref(&document), Vec::as_slice);
                items
                    .iter()
                    .map(Value::to_string)
                    .collect::<Vec<_>>()
                    .join("\n")
            }
            Self::JsonPath(template) => {
                template.render(&serde_json::to_value(value).context(NO_JSON)?)
            }
            Self::Table | Self::Wide | Self::Name => return Ok(None),
        };

        Ok(Some(text.trim_end_matches('\n').to_owned()))
    }
}

/// Parses a [`Format`] on the command line.
#[derive(Clone, Copy, Debug)]
pub struct FormatParser {
    has_columns: bool,
}

impl FormatParser {
    fn values(self) -> impl Iterator<Item = PossibleValue> {
        let allowed = move |format: &Format| {
            self.has_columns || !matches!(format, Format::Wide | Format::Name)
        };
        let formats = FORMATS
            .into_iter()
            .filter(move |(format, ..)| allowed(format));
        let template = PossibleValue::new("jsonpath=TEMPLATE")
            .help("Values of the JSON document, as in kubectl");
        formats
            .map(|(_, name, help)| PossibleValue::new(name).help(help))
            .chain([template])
    }
}

impl ValueParserFactory for Format {
    type Parser = FormatParser;

    fn value_parser() -> FormatParser {
        FormatParser { has_columns: true }
    }
}

impl TypedValueParser for FormatParser {
    type Value = Format;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Format, clap::Error> {
        if let Some(template) = value
            .to_str()
            .and_then(|value| value.strip_prefix("jsonpath="))
        {
            // The template is needed until the program exits, and leaking it keeps `Format` `Copy`.
            let parse = |text: &str| {
                Template::parse(text).map(|parsed| Format::JsonPath(Box::leak(parsed.into())))
            };
            return parse.parse_ref(command, arg, template.as_ref());
        }

        let name = PossibleValuesParser::new(self.values()).parse_ref(command, arg, value)?;
        Ok(FORMATS
            .iter()
            .find(|(_, known, _)| *known == name)
            .map_or(Format::Table, |(format, ..)| *format))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.values()))
    }
}
