//! Promises, and their violations.

use std::fmt;

/// Promise that is checked.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Promise {
    /// No acknowledged write is lost unless the plan says so, files have one writer, and migrations are not killed.
    Data,
    /// No request fails because of a command, unless its plan says so.
    Uptime,
    /// A revision that has succeeded runs, and a sound one succeeds.
    Result,
    /// The plan names exactly the workloads whose pods are replaced.
    Plan,
}

/// Violation of a promise.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Violation {
    /// The promise.
    pub promise: Promise,
    /// Description of the violation. It omits names and times, so that shrinking a script does not change it.
    pub text: String,
}

impl Promise {
    pub(crate) const ALL: [Self; 4] = [Self::Data, Self::Uptime, Self::Result, Self::Plan];

    pub(crate) fn violated(self, text: impl Into<String>) -> Violation {
        Violation {
            promise: self,
            text: text.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.promise, self.text)
    }
}
