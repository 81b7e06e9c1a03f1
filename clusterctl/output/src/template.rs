//! The templates of `-o jsonpath=`, as in kubectl: `{range .items[*]}{.name}{"\n"}{end}`.
//!
//! Paths follow RFC 9535, without the leading `$`.

use anyhow::{Context as _, anyhow, bail, ensure};
use jsonpath_rust::JsonPath as _;
use serde_json::Value;

use crate::escaped_lines;

/// A parsed and validated template for `-o jsonpath=`.
#[derive(Debug, PartialEq, Eq)]
pub struct Template(Vec<Part>);

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    /// Prints all values that a JSON path selects, separated by spaces.
    Values(String),
    /// Renders the body of a `{range}` block once for each value that its JSON path selects.
    Range(String, Vec<Self>),
}

impl Template {
    /// Parses a kubectl-style template, which mixes literal text with actions in braces. An action is
    /// a quoted string, a JSON path, `range PATH` or `end`.
    ///
    /// # Errors
    /// If the syntax is invalid.
    pub(crate) fn parse(mut text: &str) -> anyhow::Result<Self> {
        ensure!(
            text.contains('{'),
            "it has no path; use one such as '{{.items[*].name}}'"
        );

        let mut parts = Vec::new();
        // This stack tracks nested `{range}` blocks. Each `{range}` pushes its JSON path and the
        // template parts parsed so far, and the matching `{end}` pops them to continue the
        // enclosing block.
        let mut open_ranges = Vec::new();
        while let Some((literal, rest)) = text.split_once('{') {
            parts.push(Part::Text(literal.to_owned()));
            let (action, remaining_text) = split_action(rest).context("a '{' has no '}'")?;
            text = remaining_text;

            if action.starts_with('"') {
                let quoted = serde_json::from_str(action);
                parts.push(Part::Text(
                    quoted.map_err(|_| anyhow!("{action} is not a valid string"))?,
                ));
            } else if let Some(range) = action.strip_prefix("range ") {
                open_ranges.push((path(range.trim())?, std::mem::take(&mut parts)));
            } else if action == "end" {
                let (range, enclosing_parts) =
                    open_ranges.pop().context("an {end} has no {range}")?;
                let body = std::mem::replace(&mut parts, enclosing_parts);
                parts.push(Part::Range(range, body));
            } else {
                parts.push(Part::Values(path(action)?));
            }
        }

        ensure!(open_ranges.is_empty(), "a {{range}} has no {{end}}");
        parts.push(Part::Text(text.to_owned()));
        Ok(Self(parts))
    }

    /// Renders the template with values from a JSON document. A path that selects no values
    /// produces no output.
    pub(crate) fn render(&self, document: &Value) -> String {
        render(&self.0, document)
    }
}

/// Splits the template text that follows a `{` at the first unquoted `}`. Returns the expression
/// inside the braces and the text after them.
fn split_action(text: &str) -> Option<(&str, &str)> {
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((offset, char)) = chars.next() {
        match (quote, char) {
            (None, '}') => return Some((text[..offset].trim(), &text[offset + 1..])),
            (None, '"' | '\'') => quote = Some(char),
            (Some(_), '\\') => drop(chars.next()),
            (Some(open), _) if open == char => quote = None,
            _ => {}
        }
    }
    None
}

/// Converts a kubectl-style path into a validated RFC 9535 path.
fn path(text: &str) -> anyhow::Result<String> {
    let relative = text.strip_prefix(['$', '@']).unwrap_or(text);
    let path = if relative == "." {
        "$".to_owned()
    } else {
        format!("${relative}")
    };
    if Value::Null.query(&path).is_err() {
        bail!(
            "{text:?} is not a valid path; use one such as .items[*].name or .backends['my-cluster']"
        );
    }
    Ok(path)
}

fn render(parts: &[Part], value: &Value) -> String {
    let values = |path: &str| value.query(path).unwrap_or_default().into_iter();
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), escaped_lines)
    };
    let part = |part: &Part| match part {
        Part::Text(text) => text.clone(),
        Part::Values(path) => values(path).map(text).collect::<Vec<_>>().join(" "),
        Part::Range(path, body) => values(path).map(|value| render(body, value)).collect(),
    };
    parts.iter().map(part).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_work_as_in_kubectl() {
        let document =
            json!({"items": [{"name": "a", "ports": [80, 443]}, {"name": "b\u{1b}", "up": true}]});
        for (template, expected) in [
            ("{.items[*].name}", r"a b\u{1b}"),
            ("first: {.items[0].ports}.", "first: [80,443]."),
            ("{.items[?(@.name=='a')].ports[1]}{.nothing}", "443"),
            (
                r#"{range .items[*]}{range .ports[*]}{@},{end}{.up}{"}\n"}{end}"#,
                "80,443,}\ntrue}\n",
            ),
        ] {
            assert_eq!(
                Template::parse(template).unwrap().render(&document),
                expected,
                "{template}"
            );
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (template, expected) in [
            (".items", "it has no path"),
            ("{.items", "has no '}'"),
            ("{.items[}", "is not a valid path"),
            ("{range .items[*]}", "has no {end}"),
            ("{end}", "has no {range}"),
            (r#"{"\q"}"#, "not a valid string"),
        ] {
            let error = Template::parse(template).unwrap_err().to_string();
            assert!(error.contains(expected), "{template}: {error}");
        }
    }
}
