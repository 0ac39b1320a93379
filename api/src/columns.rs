//! Columns that `kubectl get` shows for a kind, and functions that format their cells.

pub(crate) mod cell;

use jiff::Timestamp;
use serde_json::Value;

/// Column of a table, with the cell of one object.
#[derive(Clone, Debug)]
pub struct Column {
    /// Title.
    pub name: &'static str,
    /// `string`, `integer`, `boolean` or `date`.
    pub kind: &'static str,
    /// 0: always shown. 1: only shown by `-o wide`.
    pub priority: i32,
    /// Value in the row of the object.
    pub cell: Value,
}

impl Column {
    pub(crate) fn text(name: &'static str, cell: Value) -> Column {
        Column {
            name,
            kind: "string",
            priority: 0,
            cell,
        }
    }

    pub(crate) fn number(name: &'static str, cell: Value) -> Column {
        Column {
            name,
            kind: "integer",
            priority: 0,
            cell,
        }
    }

    pub(crate) fn flag(name: &'static str, cell: Value) -> Column {
        Column {
            name,
            kind: "boolean",
            priority: 0,
            cell,
        }
    }

    /// Text that only `-o wide` shows.
    pub(crate) fn wide(name: &'static str, cell: Value) -> Column {
        Column {
            name,
            kind: "string",
            priority: 1,
            cell,
        }
    }

    pub(crate) fn name(object: &Value) -> Column {
        Column::text("Name", cell::name(object))
    }

    /// Time since an object was created.
    pub(crate) fn age(object: &Value, now: Timestamp) -> Column {
        Column::text("Age", cell::age(object, now))
    }

    /// Columns of kinds that Kubernetes has no columns for.
    pub(crate) fn name_and_creation(object: &Value, _: Timestamp) -> Vec<Column> {
        let cell = object["metadata"]["creationTimestamp"].clone();
        vec![
            Column::name(object),
            Column {
                name: "Created At",
                kind: "date",
                priority: 0,
                cell,
            },
        ]
    }

    /// Returns the columns of a kind that shows only this one between name and age.
    pub(crate) fn between_name_and_age(self, object: &Value, now: Timestamp) -> Vec<Column> {
        vec![Column::name(object), self, Column::age(object, now)]
    }

    pub(crate) fn name_and_age(object: &Value, now: Timestamp) -> Vec<Column> {
        vec![Column::name(object), Column::age(object, now)]
    }
}
