//! Renders the templates of the Helm chart.
//!
//! The `gotmpl` crate implements Go's template language, and [`call`] implements the Helm functions
//! that the chart uses. A test compares the result with Helm's output.

use std::sync::{Arc, OnceLock, Weak};

use anyhow::{Context as _, anyhow, bail, ensure};
use gotmpl::{MissingKey, Template, TemplateError};
use serde_json::{Value, json};

/// The template function that stands in for Helm's `.Files.Get`, as `gotmpl` has no method calls.
const GET_FILE: &str = "getFile";
const FUNCTIONS: [&str; 26] = [
    "add",
    "add1",
    "concat",
    "contains",
    "default",
    "dict",
    "fail",
    "has",
    "hasKey",
    "hasPrefix",
    "hasSuffix",
    "list",
    "lookup",
    "include",
    "int",
    "join",
    "kindIs",
    "merge",
    "nindent",
    "prepend",
    "quote",
    "replace",
    "required",
    "splitList",
    "toJson",
    GET_FILE,
];

/// The named templates of a chart, and its other files by path.
#[derive(Clone, Copy)]
pub(super) struct Chart {
    pub(super) helpers: &'static str,
    pub(super) files: &'static [(&'static str, &'static str)],
}

impl Chart {
    /// Renders a template of the chart with `context` as its root object.
    ///
    /// # Errors
    /// If the template is invalid, or a required value is missing.
    pub(super) fn render(self, template: &str, context: &Value) -> anyhow::Result<String> {
        // The parsed template is filled in later to break a cycle: `include` needs the parsed
        // template, and parsing needs all template functions.
        let parsed = Arc::new(OnceLock::new());
        let with_function = |template: Template, name: &'static str| {
            let parsed = Arc::downgrade(&parsed);
            template.func(name, move |arguments| {
                let arguments: Vec<_> = arguments.iter().map(to_json).collect();
                let result = call(name, &arguments, self, &parsed);
                gotmpl::to_value(&result.map_err(|error| TemplateError::Exec(error.to_string()))?)
            })
        };
        let parser = FUNCTIONS.into_iter().fold(
            Template::new("chart").missing_key(MissingKey::Error),
            with_function,
        );

        let text = [self.helpers.trim_end(), template]
            .concat()
            .replace(".Files.Get", GET_FILE);
        let template = parser.parse(&text)?;
        parsed
            .get_or_init(|| template)
            .execute_to_string(&gotmpl::to_value(context)?)
            .map_err(explain)
    }
}

/// Calls a Helm template function. A piped value is the last argument.
fn call(
    function: &str,
    arguments: &[Value],
    chart: Chart,
    parsed: &Weak<OnceLock<Template>>,
) -> anyhow::Result<Value> {
    use Value::{Array, Object, String as Text};
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let number = |value: &Value| {
        value
            .as_i64()
            .with_context(|| format!("{value} is not a whole number"))
    };

    Ok(match (function, arguments) {
        ("add", [first, second]) => number(first)?.saturating_add(number(second)?).into(),
        ("add1", [value]) => number(value)?.saturating_add(1).into(),
        ("concat", [Array(first), Array(second)]) => [&first[..], second].concat().into(),
        ("contains", [Text(part), Text(whole)]) => whole.contains(part).into(),
        ("default", [default, value]) => {
            if gotmpl::to_value(value)?.is_truthy() {
                value.clone()
            } else {
                default.clone()
            }
        }
        ("dict", pairs) if pairs.len() % 2 == 0 => pairs
            .chunks(2)
            .map(|pair| (text(&pair[0]), pair[1].clone()))
            .collect(),
        ("fail", [Text(message)]) => bail!("{message}"),
        ("has", [value, Array(values)]) => values.contains(value).into(),
        ("hasKey", [Object(fields), Text(name)]) => fields.contains_key(name).into(),
        ("hasPrefix", [Text(prefix), Text(whole)]) => whole.starts_with(prefix).into(),
        ("hasSuffix", [Text(suffix), Text(whole)]) => whole.ends_with(suffix).into(),
        ("kindIs", [Text(kind), value]) if kind == "map" => value.is_object().into(),
        ("list", values) => values.into(),
        // Helm's `lookup` always returns an empty list here, as with `helm template`. Instead,
        // `clusterctl install` sets the chart values that depend on the cluster.
        ("lookup", [_, _, _, _]) => json!({"items": []}),
        ("include", [Text(name), data]) => render_named_template(parsed, name, data)?.into(),
        ("int", [Text(digits)]) => digits.parse::<i64>()?.into(),
        ("int", [value]) => number(value)?.into(),
        ("join", [Text(_), Text(only)]) => only.as_str().into(),
        ("join", [Text(separator), Array(values)]) => values
            .iter()
            .map(text)
            .collect::<Vec<_>>()
            .join(separator)
            .into(),
        // Merge the dictionaries in reverse order, so that the first one wins on duplicate keys.
        ("merge", dicts) if dicts.iter().all(Value::is_object) => dicts
            .iter()
            .rev()
            .filter_map(Value::as_object)
            .flatten()
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        ("nindent", [spaces, Text(lines)]) => {
            let line_break = format!("\n{}", " ".repeat(number(spaces)?.try_into()?));
            format!("\n{lines}").replace('\n', &line_break).into()
        }
        ("prepend", [Array(values), first]) => [first].into_iter().chain(values).cloned().collect(),
        ("quote", [value]) => Text(text(value)).to_string().into(),
        ("replace", [Text(old), Text(new), Text(whole)]) => whole.replace(old, new).into(),
        ("required", [Text(message), value]) => {
            ensure!(!value.is_null() && value != "", "{message}");
            value.clone()
        }
        ("splitList", [Text(separator), Text(whole)]) => whole.split(separator).collect(),
        ("toJson", [value]) => value.to_string().into(),
        (GET_FILE, [Text(path)]) => {
            let file = chart.files.iter().find(|(name, _)| name == path);
            let &(_, content) = file.with_context(|| format!("there is no file {path}"))?;
            content.into()
        }
        _ => bail!(
            "{function} does not take the arguments {}",
            Value::from(arguments)
        ),
    })
}

/// Implements Helm's `include`: renders a named template with `data` as its root object.
fn render_named_template(
    parsed: &Weak<OnceLock<Template>>,
    name: &str,
    data: &Value,
) -> anyhow::Result<String> {
    let parsed = parsed.upgrade();
    let template = parsed
        .as_ref()
        .and_then(|parsed| parsed.get())
        .context("the chart is not parsed")?;
    template
        .execute_template_to_string(name, &gotmpl::to_value(data)?)
        .map_err(explain)
}

fn to_json(value: &gotmpl::Value) -> Value {
    match value {
        gotmpl::Value::Nil | gotmpl::Value::Function(_) => Value::Null,
        gotmpl::Value::Bool(value) => (*value).into(),
        gotmpl::Value::Int(number) => (*number).into(),
        gotmpl::Value::Uint(number) => (*number).into(),
        gotmpl::Value::Float(number) => (*number).into(),
        gotmpl::Value::String(text) => (**text).into(),
        gotmpl::Value::List(values) => values.iter().map(to_json).collect(),
        gotmpl::Value::Map(fields) => fields
            .iter()
            .map(|(name, value)| (&**name, to_json(value)))
            .collect(),
    }
}

/// Converts a template error for display. Messages from Helm's `required` and `fail` functions
/// are written for users, so they are passed on without the template engine's prefix.
fn explain(error: TemplateError) -> anyhow::Error {
    match error {
        TemplateError::Exec(message) => anyhow!(message),
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_are_rendered_as_by_helm() {
        let helpers = r#"{{- define "angles" }}<{{ required "name it" . }}>{{ end }}"#;
        let chart = Chart {
            helpers,
            files: &[("a/b.txt", "x: {{ y }}\nz")],
        };
        let context = json!({"Values": {"a": {"b": "x"}, "on": true, "list": ["1", 2], "empty": "", "two": 2}});
        for (template, expected) in [
            (
                r#"{{ with .Values.a }}{{ include "angles" .b | quote }}{{ end }}"#,
                r#""<x>""#,
            ),
            (
                "{{ .Values.on | quote }} {{ toJson .Values.a }}",
                r#""true" {"b":"x"}"#,
            ),
            (
                r#"{{ prepend (concat .Values.list .Values.list) "0" | join "," }}"#,
                "0,1,2,1,2",
            ),
            (
                r#"a:{{ .Files.Get "a/b.txt" | nindent 2 }}"#,
                "a:\n  x: {{ y }}\n  z",
            ),
            (
                r#"{{ merge (dict "b" "1" "c" .Values.on) .Values.a | toJson }}"#,
                r#"{"b":"1","c":true}"#,
            ),
            (
                r#"{{ .Values.empty | default "d" }}{{ contains ":" "fd00::1" }}"#,
                "dtrue",
            ),
            (
                "{{ eq (int .Values.two) (len .Values.list) }} {{ add1 .Values.two }}",
                "true 3",
            ),
        ] {
            assert_eq!(
                chart.render(template, &context).unwrap(),
                expected,
                "{template}"
            );
        }
        for (template, expected) in [
            (r#"{{ include "angles" .Values.empty }}"#, "name it"),
            (r#"{{ fail "three" }}"#, "three"),
            ("{{ .Values.missing }}", "map has no entry for key: missing"),
            ("{{ upper .Values.a.b }}", "undefined function: upper"),
            (r#"{{ .Files.Get "c" }}"#, "there is no file c"),
        ] {
            assert_eq!(
                chart.render(template, &context).unwrap_err().to_string(),
                expected
            );
        }
    }
}
