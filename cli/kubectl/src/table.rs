//! Prints tables prepared by the server: selects columns, sorts rows and aligns cells.

use std::cmp::Ordering;

use api::json::fields::text;
use api::json_path::{self, Template};
use serde::Deserialize;
use serde_json::Value;

use super::tabwriter;
use crate::error::Result;
use crate::terminal_text::escape_cell;

/// `Table` of meta.k8s.io/v1.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Table {
    /// Columns; empty in all but the first event of a watch.
    #[serde(default)]
    pub column_definitions: Vec<Column>,
    /// Rows, one per object.
    #[serde(default)]
    pub rows: Vec<Row>,
    /// Metadata of the list.
    #[serde(default)]
    pub metadata: ListMeta,
    /// Type of the watch event, if it is printed as first column.
    #[serde(skip)]
    pub event: Option<String>,
}

/// Column of a table.
#[derive(Clone, Debug, Deserialize)]
pub struct Column {
    /// Title.
    pub name: String,
    /// Columns with priority 0 are always shown, others only with `-o wide`.
    #[serde(default)]
    pub priority: i64,
}

/// Row of a table.
#[derive(Debug, Deserialize)]
pub struct Row {
    /// Strings, numbers or booleans.
    pub cells: Vec<Value>,
    /// Object of the row, or only its metadata.
    #[serde(default)]
    pub object: Value,
}

/// Metadata of a list.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListMeta {
    /// Version from which a watch can continue.
    pub resource_version: String,
    /// Token for the next page; empty on the last page.
    #[serde(rename = "continue")]
    pub continue_token: String,
}

/// Flags of `get` that affect tables.
#[derive(Clone, Debug, Default)]
pub struct PrintOptions {
    /// Show all columns.
    pub wide: bool,
    /// Add a first column with the namespace.
    pub with_namespace: bool,
    /// Prefix for names, such as `pod`.
    pub with_kind: Option<String>,
    /// Add a last column with all labels.
    pub show_labels: bool,
    /// Add columns with the values of these labels.
    pub label_columns: Vec<String>,
    /// Omit the header line.
    pub no_headers: bool,
}

/// Formats tables. Keeps the column widths between the batches of a watch.
#[derive(Debug, Default)]
pub struct TablePrinter {
    columns: Vec<Column>,
    /// Header line, until it has been printed.
    titles: Option<Vec<String>>,
    rows: Vec<Vec<String>>,
    widths: Vec<usize>,
}

// === impl TablePrinter ===

impl TablePrinter {
    /// Adds the rows of a table.
    pub fn add(&mut self, table: Table, options: &PrintOptions) {
        if !table.column_definitions.is_empty() && self.columns.is_empty() {
            self.columns = table.column_definitions;
            let event = table.event.iter().map(|_| "EVENT".to_owned());
            self.titles = (!options.no_headers)
                .then(|| event.chain(titles(&self.columns, options)).collect());
        }
        for row in table.rows {
            self.rows.push(
                table
                    .event
                    .iter()
                    .cloned()
                    .chain(cells(&self.columns, &row, options))
                    .collect(),
            );
        }
    }

    /// Whether there is no row to print.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the rows that were added since the last call, as aligned text.
    pub fn take(&mut self) -> String {
        let mut rows = std::mem::take(&mut self.rows);
        if let Some(titles) = self.titles.take() {
            rows.insert(0, titles);
        }
        rows.iter_mut()
            .flatten()
            .for_each(|cell| *cell = escape_cell(cell));
        for row in &rows {
            for (at, cell) in row.iter().enumerate() {
                let cell_width = (tabwriter::width(cell) + tabwriter::TABLE.padding)
                    .max(tabwriter::TABLE.minimum);
                match self.widths.get_mut(at) {
                    Some(width) => *width = (*width).max(cell_width),
                    None => self.widths.push(cell_width),
                }
            }
        }
        let mut out = String::new();
        for row in &rows {
            let cells: Vec<&str> = row.iter().map(String::as_str).collect();
            tabwriter::write_line(&cells, &self.widths, &mut out);
        }
        out
    }
}

/// Sorts rows by a field. The rows must contain the whole objects.
pub fn sort(rows: &mut Vec<Row>, path: &Template) -> Result<()> {
    let mut keys = Vec::with_capacity(rows.len());
    for row in rows.iter() {
        keys.push(path.find(&row.object)?.first().copied().cloned());
    }
    if !keys.is_empty() && keys.iter().all(Option::is_none) {
        return Err(json_path::eval_error("couldn't find any field with that path").into());
    }

    let mut keyed: Vec<(Option<Value>, Row)> = keys.into_iter().zip(rows.drain(..)).collect();
    keyed.sort_by(|(left, _), (right, _)| compare(left.as_ref(), right.as_ref()));
    rows.extend(keyed.into_iter().map(|(_, row)| row));
    Ok(())
}

/// Compares values of a field: missing ones first, numbers and quantities by size, other strings alphabetically.
pub fn compare(left: Option<&Value>, right: Option<&Value>) -> Ordering {
    match (left, right) {
        (Some(Value::Number(left)), Some(Value::Number(right))) => {
            let left = left.as_f64().unwrap_or(0.0);
            let right = right.as_f64().unwrap_or(0.0);
            left.total_cmp(&right)
        }
        (Some(Value::String(left)), Some(Value::String(right))) => {
            let quantity = |text: &str| text.parse::<api::quantity::Quantity>().ok();
            match (quantity(left), quantity(right)) {
                (Some(left), Some(right)) => left.cmp(&right),
                _ => left.cmp(right),
            }
        }
        (Some(Value::Bool(left)), Some(Value::Bool(right))) => left.cmp(right),
        (left, right) => left.is_some().cmp(&right.is_some()),
    }
}

fn visible_columns<'a>(
    columns: &'a [Column],
    options: &'a PrintOptions,
) -> impl Iterator<Item = (usize, &'a Column)> {
    columns
        .iter()
        .enumerate()
        .filter(move |(_, column)| options.wide || column.priority == 0)
}

fn titles(columns: &[Column], options: &PrintOptions) -> Vec<String> {
    let mut titles = Vec::new();
    if options.with_namespace {
        titles.push("NAMESPACE".to_owned());
    }
    titles.extend(visible_columns(columns, options).map(|(_, column)| column.name.to_uppercase()));
    for label in &options.label_columns {
        titles.push(label.rsplit('/').next().unwrap_or(label).to_uppercase());
    }
    if options.show_labels {
        titles.push("LABELS".to_owned());
    }
    titles
}

fn cells(columns: &[Column], row: &Row, options: &PrintOptions) -> Vec<String> {
    let metadata = |name: &str| row.object.pointer(&format!("/metadata/{name}"));
    let mut out = Vec::new();
    if options.with_namespace {
        out.push(
            metadata("namespace")
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned(),
        );
    }
    for (at, _) in visible_columns(columns, options) {
        let cell = row.cells.get(at).map(cell_text).unwrap_or_default();
        match &options.with_kind {
            Some(kind) if at == 0 => out.push(format!("{kind}/{cell}")),
            _ => out.push(cell),
        }
    }
    let labels = metadata("labels").and_then(Value::as_object);
    for label in &options.label_columns {
        let value = labels
            .and_then(|labels| labels.get(label))
            .and_then(Value::as_str);
        out.push(value.unwrap_or_default().to_owned());
    }
    if options.show_labels {
        let pairs: Vec<String> = labels
            .into_iter()
            .flatten()
            .map(|(key, value)| format!("{key}={}", text(value)))
            .collect();
        out.push(if pairs.is_empty() {
            "<none>".to_owned()
        } else {
            pairs.join(",")
        });
    }
    out
}

fn cell_text(cell: &Value) -> String {
    match cell {
        Value::Null => "<none>".to_owned(),
        Value::String(text) => match text.find(['\n', '\r', '\u{c}']) {
            Some(end) => format!("{}...", text.get(..end).unwrap_or_default()),
            None => text.clone(),
        },
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn titles_and_cells_are_escaped() {
        let table =
            json!({"columnDefinitions": [{"name": "a\u{7}"}], "rows": [{"cells": ["\u{1b}[2J"]}]});
        let mut printer = TablePrinter::default();
        printer.add(
            serde_json::from_value(table).expect("a table"),
            &PrintOptions::default(),
        );
        assert_eq!(printer.take(), "A^G\n^[[2J\n");
    }

    fn table() -> Table {
        serde_json::from_value(json!({
            "columnDefinitions": [{"name": "Name"}, {"name": "Ready"}, {"name": "IP", "priority": 1}],
            "rows": [
                {"cells": ["web-10", "1/1", "10.0.0.1"], "object": {"metadata": {"namespace": "default", "name": "web-10", "labels": {"app": "web", "x": "y"}}, "n": 3}},
                {"cells": ["web-9", "0/1\nmore", null], "object": {"metadata": {"namespace": "kube-system", "name": "web-9"}, "n": 20}}
            ],
        }))
        .expect("a table")
    }

    fn check(options: &PrintOptions, expected: &str) {
        let mut printer = TablePrinter::default();
        printer.add(table(), options);
        assert_eq!(printer.take(), expected);
    }

    #[test]
    fn options_select_columns() {
        check(
            &PrintOptions::default(),
            "NAME     READY\nweb-10   1/1\nweb-9    0/1...\n",
        );
        check(
            &PrintOptions {
                wide: true,
                with_namespace: true,
                ..PrintOptions::default()
            },
            "NAMESPACE     NAME     READY    IP\ndefault       web-10   1/1      10.0.0.1\nkube-system   web-9    0/1...   <none>\n",
        );
        check(
            &PrintOptions {
                no_headers: true,
                with_kind: Some("pod".to_owned()),
                show_labels: true,
                label_columns: vec!["app".to_owned()],
                ..PrintOptions::default()
            },
            "pod/web-10   1/1      web   app=web,x=y\npod/web-9    0/1...         <none>\n",
        );
    }

    #[test]
    fn later_rows_keep_the_column_widths() {
        let mut printer = TablePrinter::default();
        printer.add(table(), &PrintOptions::default());
        printer.take();
        let later = json!({"rows": [{"cells": ["a", "b", "c"], "object": {}}]});
        printer.add(
            serde_json::from_value(later).expect("a table"),
            &PrintOptions::default(),
        );
        assert_eq!(printer.take(), "a        b\n");
    }

    #[test]
    fn rows_are_sorted_by_a_field() {
        let sorted = |path: &str| {
            let mut rows = table().rows;
            sort(&mut rows, &Template::relaxed(path).expect("a path")).expect("sorted");
            rows.iter()
                .map(|row| row.cells[0].as_str().unwrap_or_default().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(sorted(".metadata.name"), ["web-10", "web-9"]);
        assert_eq!(sorted(".n"), ["web-10", "web-9"]);
        assert_eq!(sorted(".metadata.labels.app"), ["web-9", "web-10"]);
        let mut rows = table().rows;
        sort(&mut rows, &Template::relaxed(".nowhere").expect("a path"))
            .expect_err("no such field");
    }
}
