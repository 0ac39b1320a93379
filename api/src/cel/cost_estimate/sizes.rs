//! Estimated sizes of values, including the sizes of their elements and fields.

use std::sync::Arc;

use crate::cel::types::DeclType;

/// Minimum and maximum number of characters, elements or entries of a value.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeRange {
    pub min: u64,
    pub max: u64,
}

pub(super) const UNKNOWN: SizeRange = SizeRange {
    min: 0,
    max: u64::MAX,
};

/// Estimated size of a value.
#[derive(Clone, Debug, Default)]
pub(super) struct SizeEstimate {
    pub size: Option<SizeRange>,
    pub path: SchemaPath,
    /// Declared type, for the fields of an object.
    decl_type: Option<Arc<DeclType>>,
    /// Size of the keys, and estimate of the elements or values.
    entries: Option<(SizeRange, Arc<SizeEstimate>)>,
    /// Whether no such value exists: it is an element of an empty literal.
    is_absent: bool,
}

/// Schema node from which Kubernetes takes the size of a value.
///
/// Kubernetes follows a path of fields and indexes, and reads its first step as `self`. So it gives the elements of a
/// computed list the size of `self`, which is 0 for an object. Many CRDs are within the cost limit only because of this.
#[derive(Clone, Debug, Default)]
pub(super) enum SchemaPath {
    /// A computed value.
    #[default]
    Empty,
    Node(Arc<DeclType>),
    /// The schema has no such node.
    Invalid,
}

/// Step from a value to one of its parts.
#[derive(Clone, Copy)]
pub(super) enum Step<'a> {
    Field(&'a str),
    /// A list element or a map value.
    Item,
    Key,
}

// === impl SizeRange ===

impl SizeRange {
    pub fn of(size: u64) -> SizeRange {
        SizeRange {
            min: size,
            max: size,
        }
    }

    pub fn up_to(max: u64) -> SizeRange {
        SizeRange { min: 0, max }
    }

    pub fn plus(self, other: SizeRange) -> SizeRange {
        SizeRange {
            min: self.min.saturating_add(other.min),
            max: self.max.saturating_add(other.max),
        }
    }

    pub fn times(self, other: SizeRange) -> SizeRange {
        SizeRange {
            min: self.min.saturating_mul(other.min),
            max: self.max.saturating_mul(other.max),
        }
    }

    pub fn or(self, other: SizeRange) -> SizeRange {
        SizeRange {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }
}

// === impl SizeEstimate ===

impl SizeEstimate {
    pub fn sized(size: SizeRange) -> SizeEstimate {
        SizeEstimate {
            size: Some(size),
            ..SizeEstimate::default()
        }
    }

    pub fn absent() -> SizeEstimate {
        SizeEstimate {
            is_absent: true,
            ..SizeEstimate::sized(SizeRange::of(0))
        }
    }

    pub fn list(size: SizeRange, item: SizeEstimate) -> SizeEstimate {
        SizeEstimate::map(size, SizeRange::of(1), item)
    }

    pub fn map(size: SizeRange, key: SizeRange, value: SizeEstimate) -> SizeEstimate {
        SizeEstimate {
            entries: Some((key, Arc::new(value.computed()))),
            ..SizeEstimate::sized(size)
        }
    }

    /// Returns the estimate of a value with a declared type.
    pub fn of(decl_type: &Arc<DeclType>) -> SizeEstimate {
        // Map keys have no declared limit; Kubernetes assumes size 0.
        let entries = |items| {
            (
                SizeRange::of(0),
                Arc::new(SizeEstimate::of(items).computed()),
            )
        };
        SizeEstimate {
            path: SchemaPath::Node(decl_type.clone()),
            decl_type: Some(decl_type.clone()),
            entries: decl_type.items.as_ref().map(entries),
            ..SizeEstimate::sized(SizeRange::up_to(decl_type.max_elements))
        }
    }

    /// Returns the same sizes, for the result of an operation.
    pub fn computed(self) -> SizeEstimate {
        SizeEstimate {
            path: SchemaPath::Empty,
            ..self
        }
    }

    pub fn with_size(self, size: SizeRange) -> SizeEstimate {
        SizeEstimate {
            size: Some(size),
            ..self.computed()
        }
    }

    pub fn size(&self) -> SizeRange {
        self.size.unwrap_or(UNKNOWN)
    }

    /// Returns the estimate of a list element or a map value.
    pub fn item(&self) -> SizeEstimate {
        self.entries
            .as_ref()
            .map(|(_, item)| (**item).clone())
            .unwrap_or_default()
    }

    pub fn key_size(&self) -> SizeRange {
        self.entries.as_ref().map_or(UNKNOWN, |(key, _)| *key)
    }

    /// Returns the estimate of a value that is one of the two.
    pub fn or(&self, other: &SizeEstimate) -> SizeEstimate {
        if self.is_absent || other.is_absent {
            return if self.is_absent { other } else { self }.clone().computed();
        }
        let entries = self.entries.as_ref().zip(other.entries.as_ref());
        let types = self.decl_type.as_ref().zip(other.decl_type.as_ref());
        SizeEstimate {
            decl_type: types
                .filter(|(a, b)| a.kind == b.kind)
                .map(|(a, _)| a.clone()),
            entries: entries.map(|(a, b)| (a.0.or(b.0), Arc::new(a.1.or(&b.1)))),
            ..SizeEstimate::sized(self.size().or(other.size()))
        }
    }

    /// Returns the estimate of a part of the value. `root` is the type of `self`.
    pub fn part(&self, step: Step<'_>, root: Option<&Arc<DeclType>>) -> SizeEstimate {
        let mut part = match step {
            Step::Field(name) => {
                let field = self
                    .decl_type
                    .as_ref()
                    .and_then(|decl_type| decl_type.field(name));
                field.map_or_else(|| self.item(), SizeEstimate::of)
            }
            Step::Item => self.item(),
            Step::Key if matches!(self.path, SchemaPath::Node(_)) => {
                SizeEstimate::sized(SizeRange::of(0))
            }
            Step::Key => SizeEstimate::sized(self.key_size()),
        };
        let node = match (&self.path, step) {
            (SchemaPath::Empty, _) => root,
            (SchemaPath::Node(node), Step::Field(name)) => node.field(name),
            (SchemaPath::Node(node), Step::Item) => node.items.as_ref(),
            (SchemaPath::Node(_), Step::Key) | (SchemaPath::Invalid, _) => None,
        };
        if let Some(node) = node.filter(|node| node.max_elements < part.size().max) {
            part.size = Some(SizeRange::up_to(node.max_elements));
        }
        SizeEstimate {
            path: node.cloned().map_or(SchemaPath::Invalid, SchemaPath::Node),
            ..part
        }
    }
}
