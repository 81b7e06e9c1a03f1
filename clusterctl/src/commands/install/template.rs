//! Renders the templates of the Helm chart.
//!
//! They use a small part of Go's template language: `if`, `else`, `range`, `end`, paths such as `.Values.image.tag`, texts,
//! parentheses, and the functions in [`call`]. A test compares the result with that of Helm.

use std::iter::Peekable;
use std::vec::IntoIter;

use anyhow::{Context as _, bail, ensure};
use regex::Regex;
use serde_json::Value;

/// # Errors
/// If the template uses something else, or a required value is missing.
pub(super) fn render(template: &str, context: &Value) -> anyhow::Result<String> {
    let mut output = String::new();
    // For each open `if`: whether its current branch is used, and whether the branch after `else` would be.
    let mut branches: Vec<(bool, bool)> = Vec::new();
    let mut rest = template;
    while let Some((text, after)) = rest.split_once("{{") {
        let (action, after) = after.split_once("}}").context("an action has no end")?;
        let (action, text) =
            action.strip_prefix('-').map_or((action, text), |action| (action, text.trim_end()));
        let (action, after) =
            action.strip_suffix('-').map_or((action, after), |action| (action, after.trim_start()));
        rest = after;
        let is_used = branches.iter().all(|(is_used, _)| *is_used);
        if is_used {
            output.push_str(text);
        }
        match action.trim().split_once(' ').unwrap_or((action.trim(), "")) {
            ("if", condition) => {
                let is_true = is_used && is_true(&evaluate(condition, context)?);
                branches.push((is_true, !is_true));
            }
            ("range", list) => {
                let (body, after) = body_of_range(rest)?;
                let items = if is_used { evaluate(list, context)? } else { Value::Null };
                for item in items.as_array().into_iter().flatten() {
                    output.push_str(&render(body, item)?);
                }
                rest = after;
            }
            ("else", "") => {
                let branch = branches.last_mut().context("`else` without `if`")?;
                *branch = (branch.1, false);
            }
            ("end", "") => drop(branches.pop().context("`end` without `if`")?),
            _ if is_used => match evaluate(action, context)? {
                Value::String(text) => output.push_str(&text),
                value @ (Value::Number(_) | Value::Bool(_)) => output.push_str(&value.to_string()),
                value => bail!("{{{{{action}}}}} is {value}, which has no text form; use toJson"),
            },
            _ => {}
        }
    }
    ensure!(branches.is_empty(), "`if` without `end`");
    output.push_str(rest);
    Ok(output)
}

/// Splits the text after `range` at its `end`. The body has no other `range` or `if`.
fn body_of_range(text: &str) -> anyhow::Result<(&str, &str)> {
    let mut position = 0;
    while let Some(start) = text[position..].find("{{").map(|found| position + found) {
        let end = text[start..].find("}}").map(|found| start + found + 2).context("an action has no end")?;
        let action = &text[start + 2..end - 2];
        if action.trim_matches(['-', ' ']) == "end" {
            let body = &text[..start];
            let body = if action.starts_with('-') { body.trim_end() } else { body };
            return Ok((body, &text[end..]));
        }
        position = end;
    }
    bail!("`range` without `end`")
}

#[derive(Debug, PartialEq)]
enum Token {
    Open,
    Close,
    /// In quotation marks.
    Text(String),
    /// A function, or a path that begins with a dot.
    Word(String),
}

type Tokens = Peekable<IntoIter<Token>>;

fn evaluate(expression: &str, context: &Value) -> anyhow::Result<Value> {
    let mut tokens = tokens(expression)?.into_iter().peekable();
    let value = call_or_operand(&mut tokens, context)?;
    ensure!(tokens.next().is_none(), "unexpected text in {expression:?}");
    Ok(value)
}

fn tokens(expression: &str) -> anyhow::Result<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut rest = expression.trim_start();
    while let Some(first) = rest.chars().next() {
        let (token, after) = match first {
            '(' => (Token::Open, &rest[1..]),
            ')' => (Token::Close, &rest[1..]),
            '"' => {
                let (text, after) = rest[1..].split_once('"').context("a text has no end")?;
                (Token::Text(text.to_owned()), after)
            }
            _ => {
                let end = rest.find([' ', '(', ')']).unwrap_or(rest.len());
                (Token::Word(rest[..end].to_owned()), &rest[end..])
            }
        };
        tokens.push(token);
        rest = after.trim_start();
    }
    Ok(tokens)
}

fn call_or_operand(tokens: &mut Tokens, context: &Value) -> anyhow::Result<Value> {
    if tokens.next_if_eq(&Token::Word(".Files.Get".to_owned())).is_some() {
        let Some(Token::Text(path)) = tokens.next() else { bail!(".Files.Get needs the path of a file") };
        let file = context.get("Files").and_then(|files| files.get(&path)).cloned();
        return file.with_context(|| format!("there is no file {path}"));
    }
    let is_function = |token: &Token| matches!(token, Token::Word(word) if !word.starts_with('.'));
    let Some(Token::Word(function)) = tokens.next_if(is_function) else { return operand(tokens, context) };
    let mut arguments = Vec::new();
    while tokens.peek().is_some_and(|token| *token != Token::Close) {
        arguments.push(operand(tokens, context)?);
    }
    call(&function, &arguments)
}

fn operand(tokens: &mut Tokens, context: &Value) -> anyhow::Result<Value> {
    match tokens.next() {
        Some(Token::Word(number)) if number.parse::<i64>().is_ok() => Ok(serde_json::from_str(&number)?),
        Some(Token::Text(text)) => Ok(text.into()),
        Some(Token::Word(path)) => {
            let pointer = path.trim_end_matches('.').replace('.', "/");
            context.pointer(&pointer).cloned().with_context(|| format!("there is no value {path}"))
        }
        Some(Token::Open) => {
            let value = call_or_operand(tokens, context)?;
            ensure!(tokens.next() == Some(Token::Close), "a parenthesis is not closed");
            Ok(value)
        }
        _ => bail!("a value is missing"),
    }
}

fn call(function: &str, arguments: &[Value]) -> anyhow::Result<Value> {
    let list = |value: &Value| value.as_array().cloned().with_context(|| format!("{value} is not a list"));
    Ok(match (function, arguments) {
        ("toString", [Value::String(text)]) => text.clone().into(),
        ("toJson" | "toString", [value]) => value.to_string().into(),
        ("default", [default, value]) => if is_true(value) { value } else { default }.clone(),
        ("required", [Value::String(message), value]) => {
            ensure!(!value.is_null() && value != "", "{message}");
            value.clone()
        }
        ("concat", [first, second]) => [list(first)?, list(second)?].concat().into(),
        ("join", [Value::String(separator), values]) => {
            let values = list(values)?;
            let texts: Vec<_> = values.iter().filter_map(Value::as_str).collect();
            texts.join(separator).into()
        }
        ("dict", pairs) => {
            let entry = |pair: &[Value]| match pair {
                [Value::String(name), value] => Ok((name.clone(), value.clone())),
                _ => bail!("dict needs names and values"),
            };
            Value::Object(pairs.chunks(2).map(entry).collect::<anyhow::Result<_>>()?)
        }
        ("merge", [Value::Object(first), Value::Object(second)]) => {
            second.iter().chain(first).map(|(name, value)| (name.clone(), value.clone())).collect()
        }
        ("indent", [Value::Number(spaces), Value::String(text)]) => {
            let indent = " ".repeat(spaces.as_u64().and_then(|spaces| spaces.try_into().ok()).unwrap_or(0));
            (indent.clone() + &text.replace('\n', &format!("\n{indent}"))).into()
        }
        ("eq", [first, second]) => (first == second).into(),
        ("not", [value]) => (!is_true(value)).into(),
        ("len", [value]) => list(value)?.len().into(),
        ("add", [Value::Number(first), Value::Number(second)]) => {
            (first.as_i64().unwrap_or_default() + second.as_i64().unwrap_or_default()).into()
        }
        ("regexReplaceAll", [Value::String(pattern), Value::String(text), Value::String(replacement)]) => {
            Regex::new(pattern)?.replace_all(text, replacement).into_owned().into()
        }
        ("fail", [Value::String(message)]) => bail!("{message}"),
        _ => bail!("there is no function {function} with {} arguments", arguments.len()),
    })
}

/// As in Go's templates: zero and empty values are false.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(values) => !values.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_are_rendered_as_by_go() {
        let context = json!({"Values": {"a": {"b": "x"}, "on": true, "off": false, "list": ["1", "2"], "empty": "",
            "items": [{"a": "1"}, {"a": "2"}]}, "Files": {"a/b.txt": "x: {{ y }}\nz"}});
        for (template, expected) in [
            ("<{{ .Values.a.b }}>", "<x>"),
            ("{{ toJson .Values.a }}}", "{\"b\":\"x\"}}"),
            ("1 {{- if .Values.on }} 2 {{- else }} 3 {{- end }} 4", "1 2 4"),
            ("{{ if .Values.off }}{{ if .Values.on }}1{{ else }}2{{ end }}{{ else }}3{{ end }}", "3"),
            ("{{ if not .Values.off }}1{{ end }}{{ if eq .Values.a.b \"y\" }}2{{ end }}", "1"),
            ("{{ join \",\" (concat .Values.list .Values.list) }}", "1,2,1,2"),
            ("<{{ range .Values.items }},{{ .a }}{{ end }}>", "<,1,2>"),
            ("x{{- range .Values.items }}\n- {{ toJson .a }}\n{{- end }}\ny", "x\n- \"1\"\n- \"2\"\ny"),
            (
                "{{ regexReplaceAll \".*:.*\" \"fd00::1\" \"[$0]\" }}{{ regexReplaceAll \":\" \"x\" \"y\" }}",
                "[fd00::1]x",
            ),
            ("{{ indent 2 (.Files.Get \"a/b.txt\") }}", "  x: {{ y }}\n  z"),
            (
                "{{ toJson (merge (dict \"b\" \"1\" \"c\" .Values.on) .Values.a) }}",
                "{\"b\":\"1\",\"c\":true}",
            ),
            ("{{ default \"d\" .Values.empty }}{{ required \"m\" .Values.a.b }}", "dx"),
        ] {
            assert_eq!(render(template, &context).unwrap(), expected, "{template}");
        }
        for (template, expected) in [
            ("{{ required \"set it\" .Values.empty }}", "set it"),
            ("{{ .Values.missing }}", "no value .Values.missing"),
            ("{{ .Values.list }}", "use toJson"),
            ("{{ if .Values.on }}", "without `end`"),
            ("{{ if eq (toString (add 1 (len .Values.list))) \"3\" }}{{ fail \"three\" }}{{ end }}", "three"),
            ("{{ upper .Values.a.b }}", "no function upper"),
            ("{{ .Files.Get \"c\" }}", "no file c"),
        ] {
            let error = render(template, &context).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
