//! Bounded list of the least healthy objects. Any number of Services can select any number of workloads.

use admin_commands::status::report::Health;
use serde::Serialize;

/// Maximum number of objects in a list.
const MAX_SHOWN: usize = 6;

pub trait HasHealth {
    fn health(&self) -> Health;
}

#[derive(Serialize)]
pub struct Shortlist<T> {
    /// Objects, the least healthy first.
    pub shown: Vec<T>,
    /// Number of the others.
    omitted: usize,
}

impl<T> Default for Shortlist<T> {
    fn default() -> Self {
        Self {
            shown: Vec::new(),
            omitted: 0,
        }
    }
}

impl<T: HasHealth> Shortlist<T> {
    pub fn push(&mut self, object: T) {
        self.shown.insert(
            self.shown
                .partition_point(|shown| shown.health() >= object.health()),
            object,
        );
        self.omitted += self.shown.len().saturating_sub(MAX_SHOWN);
        self.shown.truncate(MAX_SHOWN);
    }
}

impl<T: HasHealth> FromIterator<T> for Shortlist<T> {
    fn from_iter<I: IntoIterator<Item = T>>(objects: I) -> Self {
        let mut list = Self::default();
        objects.into_iter().for_each(|object| list.push(object));
        list
    }
}
