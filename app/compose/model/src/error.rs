//! Errors and warnings of the loader.

use std::collections::BTreeMap;

use crate::node::{Location, Node};

/// Minimum length in bytes of a value that [`Diagnostic::hiding`] replaces.
const MIN_SECRET_LENGTH: usize = 12;

/// Reason why a project cannot be loaded, or a warning about it. Displays as
/// `compose.yaml:12: message`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{location}{}{message}", if location.file.is_empty() { "" } else { ": " })]
pub struct Diagnostic {
    /// The place to change.
    pub location: Location,
    /// Description of the problem, with its remedy.
    pub message: String,
}

impl Diagnostic {
    /// Returns a diagnostic about a node.
    pub(crate) fn at(node: &Node, message: impl Into<String>) -> Self {
        Self {
            location: node.location.clone(),
            message: message.into(),
        }
    }

    /// Returns a diagnostic about a place in a file.
    pub(crate) fn new(location: &Location, message: impl Into<String>) -> Self {
        Self {
            location: location.clone(),
            message: message.into(),
        }
    }

    /// Puts the path of the key, such as `services.web.ports[0]`, before the message.
    pub(crate) fn below(self, path: &str) -> Self {
        if path.is_empty() {
            self
        } else {
            Self {
                message: format!("{path}: {}", self.message),
                ..self
            }
        }
    }

    /// Replaces the values of variables in the message by `${NAME}`. Short values stay, because
    /// they also occur by chance.
    pub fn hiding(mut self, variables: &BTreeMap<String, String>) -> Self {
        // One value can be a part of another one.
        let mut secrets = Vec::from_iter(
            variables
                .iter()
                .filter(|(_, value)| value.len() >= MIN_SECRET_LENGTH),
        );
        secrets.sort_by_key(|(_, value)| std::cmp::Reverse(value.len()));
        for (name, value) in secrets {
            let hidden = format!("${{{name}}}");
            self.message = self
                .message
                .replace(&format!("{value:?}"), &hidden)
                .replace(value, &hidden);
        }
        self
    }

    /// Returns a diagnostic that concerns no file.
    pub(crate) fn general(message: impl Into<String>) -> Self {
        Self {
            location: Location::default(),
            message: message.into(),
        }
    }
}

pub(crate) type Result<T, E = Diagnostic> = std::result::Result<T, E>;

/// Returns the path of a key of the mapping at `path`.
pub(crate) fn key_path(path: &str, key: &str) -> String {
    // Each key below repeats this part, so a long one would take quadratic time.
    let key: String = key.chars().take(128).collect();
    if path.is_empty() {
        key
    } else {
        format!("{path}.{key}")
    }
}

/// Returns `; did you mean "x"?` if one of `known` is similar to `name`, and otherwise `; ` and
/// `remedy`.
pub(crate) fn suggest<'a>(
    name: &str,
    known: impl IntoIterator<Item = &'a str>,
    remedy: &str,
) -> String {
    let name: String = name.chars().take(64).flat_map(char::to_lowercase).collect();
    let known = known.into_iter().filter(|known| known.len() <= 64);
    match known
        .map(|known| (strsim::osa_distance(&name, known), known))
        .min()
    {
        Some((distance, known)) if distance <= name.len().div_ceil(4) => {
            format!("; did you mean {known:?}?")
        }
        _ => format!("; {remedy}"),
    }
}
