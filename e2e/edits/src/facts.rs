//! Facts about a release, which are known before its command. Known failures name those that trigger them.

use std::collections::BTreeSet;

use crate::project::{Project, Role};

/// Facts about a release. README.md lists them.
#[derive(Clone, Debug, Default)]
pub struct Facts(BTreeSet<String>);

impl Facts {
    /// Returns the facts of a change to `new`. `old` are the projects of which pods may run.
    pub fn of(old: &[Project], new: &Project) -> Self {
        let mut facts = Self::default();
        for role in Role::ALL {
            facts.add_settings("", role, new);
            facts.add_if(
                old.is_empty() && new.services.contains_key(&role),
                &format!("added.{role}"),
            );
            for old in old {
                facts.add_settings("old.", role, old);
                facts.add_changes(role, old, new);
            }
        }
        facts
    }

    pub fn add_if(&mut self, holds: bool, fact: &str) {
        if holds {
            self.0.insert(fact.to_owned());
        }
    }

    /// Returns whether all words of a condition hold. A word is a fact, `!FACT`, or alternatives separated by `|`.
    pub fn satisfy(&self, condition: &str) -> bool {
        let holds = |word: &str| {
            word.strip_prefix('!')
                .map_or(self.0.contains(word), |it| !self.0.contains(it))
        };
        condition
            .split_whitespace()
            .all(|word| word.split('|').any(holds))
    }

    fn add_settings(&mut self, prefix: &str, role: Role, project: &Project) {
        let Some(service) = project.services.get(&role) else {
            return;
        };
        self.0.insert(format!("{prefix}{role}"));
        self.0.extend(
            service
                .settings()
                .map(|(name, value)| format!("{prefix}{role}.{name}={value}")),
        );
    }

    fn add_changes(&mut self, role: Role, old: &Project, new: &Project) {
        match (old.services.get(&role), new.services.get(&role)) {
            (None, None) => {}
            (None, Some(_)) => self.0.extend([format!("added.{role}")]),
            (Some(_), None) => self.0.extend([format!("removed.{role}")]),
            (Some(before), Some(after)) => {
                let changed = before
                    .settings()
                    .into_iter()
                    .zip(after.settings())
                    .filter(|(a, b)| a != b);
                self.0
                    .extend(changed.map(|((name, _), _)| format!("changed.{role}.{name}")));
                self.add_if(!old.has_same(role, new), &format!("changed.{role}"));
            }
        }
    }
}
