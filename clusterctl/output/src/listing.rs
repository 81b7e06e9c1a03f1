//! A list of items that can be rendered in every output format.

use anyhow::Context as _;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Format, print_paged, table};

/// The `apiVersion` of all machine-readable documents.
pub const API_VERSION: &str = "landbridge.io/v1alpha1";

/// A printable list of items of one kind, such as nodes.
#[derive(Clone, Debug)]
pub struct Listing {
    kind: &'static str,
    columns: &'static [&'static str],
    /// Additional columns that [`Format::Wide`] appends to the default columns.
    wide_columns: &'static [&'static str],
    items: Vec<Item>,
}

#[derive(Clone, Debug)]
struct Item {
    name: String,
    value: Value,
    /// The table rows of the item. Most items have a single row.
    rows: Vec<Vec<String>>,
}

impl Listing {
    /// Creates an empty list. `kind`, such as `NodeList`, appears in machine-readable output.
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

    /// Adds an item with one cell per column. `name` identifies the item in other commands.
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
    /// If the value cannot be written as JSON.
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

    /// Renders the list. `extra_fields` appear only in machine-readable documents. An empty table
    /// has no header.
    ///
    /// # Errors
    /// If the list cannot be serialized in this format.
    pub fn render(&self, format: Format, extra_fields: &[(&str, Value)]) -> anyhow::Result<String> {
        let values: Vec<&Value> = self.items.iter().map(|item| &item.value).collect();
        let mut document = json!({ "apiVersion": API_VERSION, "kind": self.kind, "items": values });
        for (name, value) in extra_fields {
            document[*name] = value.clone();
        }
        if let Some(text) = format.document(&document)? {
            return Ok(text);
        }

        if format == Format::Name {
            let names: Vec<_> = self.items.iter().map(|item| item.name.as_str()).collect();
            return Ok(names.join("\n"));
        }
        if self.items.is_empty() {
            return Ok(String::new());
        }

        let wide_columns = if format == Format::Wide {
            self.wide_columns
        } else {
            &[]
        };
        let header = [self.columns, wide_columns].concat();

        // Rows always include the extra columns of the wide output format. Drop those cells if the
        // header does not show them.
        let rows = self.items.iter().flat_map(|item| &item.rows);
        let rows: Vec<_> = rows
            .map(|cells| &cells[..header.len().min(cells.len())])
            .collect();
        Ok(table(&header, &rows))
    }

    /// Prints the list. Prints nothing for an empty table.
    ///
    /// # Errors
    /// If the list cannot be serialized, or standard output cannot be written.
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
