//! Paths of its contexts that a build reads. A client sends no others.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::graph::Plan;
use crate::step::{Source, Step};

/// Error of a build whose base images or platform make it read files that the client has left out. Clients recognize
/// this text, and build again with all files.
pub const INCOMPLETE_CONTEXT: &str =
    "the build reads files of the context that the client has left out";

/// Files of a context that a step reads, with everything below them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContextPath {
    /// Name of an additional context. Empty for the main one.
    pub context: String,
    /// Clean relative path, whose components may have wildcards. Empty for the whole context.
    pub pattern: String,
}

// === impl ContextPath ===

impl ContextPath {
    /// Returns the path for a whole context.
    pub fn whole(context: &str) -> Self {
        Self {
            context: context.to_owned(),
            pattern: String::new(),
        }
    }

    fn new(source: &Source, pattern: &str) -> Option<Self> {
        let context = source.context_name()?;
        let parts: Vec<&str> = pattern
            .split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .collect();
        if parts.contains(&"..") {
            return Some(Self::whole(context));
        }

        // With `COPY --parents`, `**` matches any number of directories.
        let leading: Vec<&str> = parts
            .into_iter()
            .take_while(|part| !part.contains("**"))
            .collect();
        Some(Self {
            context: context.to_owned(),
            pattern: leading.join("/"),
        })
    }
}

// === impl Plan ===

impl Plan {
    /// Returns what the steps read of the contexts.
    pub fn context_paths(&self) -> BTreeSet<ContextPath> {
        let steps = self.stages.iter().flat_map(|stage| &stage.steps);
        steps
            .flat_map(Step::reads)
            .filter_map(|(source, pattern)| ContextPath::new(source, pattern))
            .collect()
    }

    /// Returns whether the steps read nothing of the contexts but `paths`.
    pub(crate) fn reads_only(&self, paths: &BTreeSet<ContextPath>) -> bool {
        let is_among = |path: &ContextPath| {
            paths.contains(path) || paths.contains(&ContextPath::whole(&path.context))
        };
        self.context_paths().iter().all(is_among)
    }
}
