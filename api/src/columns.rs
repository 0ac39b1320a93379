//! Columns that `kubectl get` shows for a kind, and functions that format their cells.

pub(crate) mod cell;

use jiff::Timestamp;
use serde_json::Value;

/// Column of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// Title.
    pub name: &'static str,
    /// `string`, `integer`, `boolean` or `date`.
    pub kind: &'static str,
    /// 0: always shown. 1: only shown by `-o wide`.
    pub priority: i32,
}

/// Columns and cells of a kind.
#[derive(Clone, Copy, Debug)]
pub struct Columns {
    /// All columns, including name and age.
    pub definitions: &'static [Column],
    /// Returns one cell for each column. The time is used to calculate ages.
    pub cells: fn(&Value, Timestamp) -> Vec<Value>,
}

pub(crate) const NAME: Column = Column::text("Name");
pub(crate) const AGE: Column = Column::text("Age");

// === impl Column ===

impl Column {
    pub(crate) const fn text(name: &'static str) -> Column {
        Column { name, kind: "string", priority: 0 }
    }

    pub(crate) const fn number(name: &'static str) -> Column {
        Column { name, kind: "integer", priority: 0 }
    }

    pub(crate) const fn flag(name: &'static str) -> Column {
        Column { name, kind: "boolean", priority: 0 }
    }

    /// Text that only `-o wide` shows.
    pub(crate) const fn wide(name: &'static str) -> Column {
        Column { name, kind: "string", priority: 1 }
    }
}

// === impl Columns ===

impl Columns {
    /// Columns of kinds that Kubernetes has no columns for.
    pub(crate) const NAME_AND_CREATION: Columns = Columns {
        definitions: &[NAME, Column { name: "Created At", kind: "date", priority: 0 }],
        cells: |object, _| vec![cell::name(object), object["metadata"]["creationTimestamp"].clone()],
    };

    pub(crate) const NAME_AND_AGE: Columns = Columns {
        definitions: &[NAME, AGE],
        cells: |object, now| vec![cell::name(object), cell::age(object, now)],
    };
}
