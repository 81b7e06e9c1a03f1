//! A list in every output format.

use anyhow::Context as _;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Format, print_paged, table};

/// The version of all documents that programs read.
pub const API_VERSION: &str = "landbridge.io/v1alpha1";

/// A list of things of one kind.
#[derive(Clone, Debug)]
pub struct Listing {
    kind: &'static str,
    columns: &'static [&'static str],
    /// Columns that only [`Format::Wide`] has. They follow the others.
    wide_columns: &'static [&'static str],
    items: Vec<Item>,
}

#[derive(Clone, Debug)]
struct Item {
    name: String,
    value: Value,
    /// Mostly one.
    rows: Vec<Vec<String>>,
}

impl Listing {
    /// `kind` names the document for programs, such as `NodeList`.
    pub const fn new(
        kind: &'static str,
        columns: &'static [&'static str],
        wide_columns: &'static [&'static str],
    ) -> Self {
        Self {
            kind,
            columns,
            wide_columns,
            items: Vec::new(),
        }
    }

    /// Adds an item. `cells` are the values of all columns, and `name` is what other commands call it.
    ///
    /// # Errors
    /// If the value cannot be written as JSON.
    pub fn push(
        &mut self,
        name: impl Into<String>,
        value: &impl Serialize,
        cells: Vec<String>,
    ) -> anyhow::Result<()> {
        self.push_rows(name, value, vec![cells])
    }

    /// Adds an item that has several rows in a table.
    ///
    /// # Errors
    /// As [`Listing::push`].
    pub fn push_rows(
        &mut self,
        name: impl Into<String>,
        value: &impl Serialize,
        rows: Vec<Vec<String>>,
    ) -> anyhow::Result<()> {
        let value = serde_json::to_value(value).context("cannot write the result as JSON")?;
        self.items.push(Item {
            name: name.into(),
            value,
            rows,
        });
        Ok(())
    }

    pub const fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the list in a format. `more` are fields that only documents have. An empty table has no header.
    ///
    /// # Errors
    /// If it cannot be written in the format.
    pub fn render(&self, format: Format, more: &[(&str, Value)]) -> anyhow::Result<String> {
        let values: Vec<&Value> = self.items.iter().map(|item| &item.value).collect();
        let mut document = json!({ "apiVersion": API_VERSION, "kind": self.kind, "items": values });
        for (name, value) in more {
            document[*name] = value.clone();
        }
        if let Some(text) = format.document(&document)? {
            return Ok(text);
        }
        if format == Format::Name {
            return Ok(self
                .items
                .iter()
                .map(|item| item.name.as_str())
                .collect::<Vec<_>>()
                .join("\n"));
        }
        if self.items.is_empty() {
            return Ok(String::new());
        }
        let wide = if format == Format::Wide {
            self.wide_columns
        } else {
            &[]
        };
        let header = [self.columns, wide].concat();
        let rows = self.items.iter().flat_map(|item| &item.rows);
        let rows: Vec<_> = rows
            .map(|cells| &cells[..header.len().min(cells.len())])
            .collect();
        Ok(table(&header, &rows))
    }

    /// Prints the list. Prints nothing for an empty table.
    ///
    /// # Errors
    /// As [`print_paged`].
    pub fn print(&self, format: Format) -> anyhow::Result<()> {
        print_paged(&self.render(format, &[])?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_all_formats() {
        let mut list = Listing::new("NodeList", &["NODE"], &["ADDRESS"]);
        assert_eq!(list.render(Format::Table, &[]).unwrap(), "");
        list.push(
            "a/a1",
            &json!({"name": "a1"}),
            ["a1", "10.0.0.1"].map(str::to_owned).to_vec(),
        )
        .unwrap();
        let text = |format| {
            list.render(format, &[("unreachable", json!(["b"]))])
                .unwrap()
        };
        assert_eq!(text(Format::Table), "NODE\na1");
        assert_eq!(text(Format::Wide), "NODE  ADDRESS\na1    10.0.0.1");
        assert_eq!(text(Format::Name), "a/a1");
        assert_eq!(text(Format::Ndjson), r#"{"name":"a1"}"#);
        let json: Value = serde_json::from_str(&text(Format::Json)).unwrap();
        assert_eq!(
            json,
            json!({"apiVersion": API_VERSION, "kind": "NodeList", "items": [{"name": "a1"}], "unreachable": ["b"]})
        );
        assert!(
            text(Format::Yaml).contains("kind: NodeList"),
            "{}",
            text(Format::Yaml)
        );
    }
}
