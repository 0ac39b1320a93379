//! The three-way comparison of the record, a checkout and the live files.
//!
//! Checkouts of one project differ although nobody has changed anything: in times, in their owner,
//! in the umask, and in the files that Git ignores. None of these differences is a change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::{Content, Entry, Owner, Tree, ancestors, is_within};
use crate::version::{Change, Deployed, GitStatus, Record};

/// Files that only make Git keep an empty directory.
const PLACEHOLDERS: [&str; 3] = [".gitignore", ".gitkeep", ".keep"];
/// Modes of a new directory under the usual umasks.
const USUAL_MODES: [u32; 3] = [0o755, 0o775, 0o777];

/// A directory on the computer that deploys.
#[derive(Clone, Debug, Default)]
pub struct Checkout {
    /// Differs between computers, between paths, and after the directory was created again.
    pub id: String,
    /// Owner of the project: the deploying user.
    pub owner: Owner,
    /// Mode of the project's directory, which shows the umask.
    pub mode: u32,
    /// The files.
    pub files: Tree,
    /// Status of the paths that Git does not ignore. `None` outside of a repository.
    pub git: Option<BTreeMap<String, GitStatus>>,
    /// Deployed paths that the checkout lacks, and that Git now ignores.
    pub ignored: BTreeSet<String>,
    /// Paths that the user may not read. Their state is unknown.
    pub unreadable: Vec<String>,
}

/// Files and directories for which the user has decided which side wins a conflict.
#[derive(Clone, Debug, Default)]
pub struct Choices {
    /// The checkout wins. A file that is named itself is copied or deleted in any case.
    pub local: Vec<String>,
    /// The live files stay, and the files of the checkout count as deployed.
    pub cluster: Vec<String>,
}

/// The sides of a comparison that are known without the live files.
pub struct Merge<'a> {
    /// Record of the current version.
    pub record: &'a Record,
    /// Directory to deploy.
    pub checkout: &'a Checkout,
    /// Decisions of the user.
    pub choices: &'a Choices,
}

/// Result of a comparison.
#[derive(Debug, Default)]
pub struct Merged {
    /// Changes of the live files, ordered by path.
    pub changes: Vec<Change>,
    /// Next record. `None` if the user has changed nothing.
    pub record: Option<Record>,
    /// Paths that both sides have changed. Nothing may be applied unless this is empty.
    pub conflicts: Vec<String>,
    /// Files that the checkout lacks, and that stay because it may never have had them.
    pub absent: Vec<String>,
}

fn content(entry: Option<&Entry>) -> Option<&Content> {
    entry.map(|entry| &entry.content)
}

// === impl Checkout ===

impl Checkout {
    /// Returns whether Git could have created a file with this mode.
    fn is_default_mode(&self, mode: u32) -> bool {
        let mut defaults = USUAL_MODES.into_iter().chain([self.mode]);
        defaults.any(|default| mode == default || mode == default & 0o666)
    }

    /// Returns what Git does with a file of the checkout.
    pub fn git_status(&self, path: &str) -> GitStatus {
        match &self.git {
            Some(listed) => listed.get(path).copied().unwrap_or(GitStatus::Ignored),
            None => GitStatus::Untracked,
        }
    }

    /// Returns whether the checkout is known to lack a path.
    fn lacks(&self, path: &str) -> bool {
        !self.files.contains_key(path)
            && !self.unreadable.iter().any(|outer| is_within(path, outer))
    }

    fn is_empty(&self) -> bool {
        self.files.iter().all(|(path, entry)| {
            let name = path.rsplit('/').next().unwrap_or(path);
            entry.is_directory() || PLACEHOLDERS.contains(&name)
        })
    }
}

// === impl Merge ===

impl Merge<'_> {
    /// Returns the paths whose live files [`Self::decide`] needs: the paths that the user has
    /// changed, and the directories around them.
    pub fn paths(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for (path, local) in &self.checkout.files {
            let is_changed = self.record.files.get(path).is_none_or(|base| {
                base.entry.content != local.content
                    || self.has_new_mode(base, local)
                    || self.has_new_owner(base, local)
            });
            if is_changed || self.choices.local.contains(path) {
                paths.extend(ancestors(path).map(str::to_owned));
                paths.insert(path.clone());
            }
        }

        let is_empty = self.checkout.is_empty();
        for (path, base) in self.lacking() {
            let has_had_it = match base.git {
                GitStatus::Tracked if self.checkout.git.is_some() => true,
                GitStatus::Tracked | GitStatus::Untracked => base.checkout == self.checkout.id,
                // `git clean` removes such files from the same checkout too.
                GitStatus::Ignored => false,
            };
            // After `git rm --cached`, Git removes the file from all other checkouts.
            if has_had_it && !is_empty && !self.checkout.ignored.contains(path) {
                paths.insert(path.clone());
            }
        }

        let named = self.choices.local.iter();
        paths.extend(named.filter(|path| self.checkout.lacks(path)).cloned());
        paths
    }

    /// Decides about each of [`Self::paths`]. `live` has the live files that exist at these paths.
    pub fn decide(&self, live: &Tree) -> Merged {
        let paths = self.paths();
        let mut merged = Merged::default();
        for (path, base) in self.lacking() {
            if !paths.contains(path) && !base.entry.is_directory() {
                merged.absent.push(path.clone());
            }
        }
        if paths.is_empty() {
            return merged;
        }

        merged.record = Some(self.next_record(&paths));
        for path in paths {
            self.decide_path(&path, live.get(&path), &mut merged);
        }
        merged
    }

    fn decide_path(&self, path: &str, live: Option<&Entry>, merged: &mut Merged) {
        // The choice for the innermost path counts.
        let depth = |chosen: &[String]| {
            let around = chosen.iter().filter(|outer| is_within(path, outer));
            around.map(String::len).max()
        };
        let local_choice = depth(&self.choices.local);
        if depth(&self.choices.cluster) > local_choice {
            return;
        }

        let base = self.record.files.get(path);
        let base_content = base.map(|base| &base.entry.content);
        let local = self.checkout.files.get(path);
        let is_directory = local.is_some_and(Entry::is_directory);
        let is_named = local_choice == Some(path.len());
        let needs_content = is_directory || is_named || content(local) != base_content;

        // Each checkout has its own ignored files, so a difference between them is no edit.
        let is_foreign = local.is_some()
            && self.checkout.git_status(path) == GitStatus::Ignored
            && base.is_some_and(|base| base.checkout != self.checkout.id);

        let source = if !needs_content || content(local) == content(live) {
            live
        } else if (content(live) == base_content && !is_foreign)
            || local_choice.is_some()
            || (is_directory && live.is_none())
        {
            local
        } else {
            merged.conflicts.push(path.to_owned());
            return;
        };

        let mut after = source.cloned();
        if let (Some(after), Some(local)) = (&mut after, local) {
            if std::mem::discriminant(&after.content) != std::mem::discriminant(&local.content) {
                // The user has changed only the permissions of a file that is now something else.
                return;
            }
            (after.mode, after.owner) = self.permissions(base, local, live);
        }
        if after.as_ref() != live {
            merged.changes.push(Change {
                path: path.to_owned(),
                before: live.cloned(),
                after,
                is_forced: local_choice.is_some(),
            });
        }
    }

    /// Returns the mode and the owner of a live file after the deployment. As with an edit in
    /// place, they stay unless the user has changed them.
    fn permissions(
        &self,
        base: Option<&Deployed>,
        local: &Entry,
        live: Option<&Entry>,
    ) -> (u32, Owner) {
        let is_own = local.owner == self.checkout.owner;
        let owner = match self.record.owner {
            Some(first) if is_own => first,
            _ => local.owner,
        };
        let kind = std::mem::discriminant(&local.content);
        let Some(live) = live.filter(|live| std::mem::discriminant(&live.content) == kind) else {
            return (local.mode, owner);
        };

        let has_new_mode = base.is_some_and(|base| self.has_new_mode(base, local));
        let has_new_owner = base.map_or(!is_own, |base| self.has_new_owner(base, local));
        (
            if has_new_mode { local.mode } else { live.mode },
            if has_new_owner { owner } else { live.owner },
        )
    }

    fn has_new_mode(&self, base: &Deployed, local: &Entry) -> bool {
        let difference = base.entry.mode ^ local.mode;
        if base.checkout != self.checkout.id && self.checkout.is_default_mode(local.mode) {
            // Git stores only whether the owner may execute a file.
            return difference & 0o100 != 0;
        }
        difference != 0
    }

    fn has_new_owner(&self, base: &Deployed, local: &Entry) -> bool {
        let is_deliberate = base.checkout == self.checkout.id || local.owner != self.checkout.owner;
        is_deliberate && local.owner != base.entry.owner
    }

    /// Returns the files of the record that the checkout is known to lack.
    fn lacking(&self) -> impl Iterator<Item = (&String, &Deployed)> {
        self.record
            .files
            .iter()
            .filter(|(path, _)| self.checkout.lacks(path))
    }

    fn next_record(&self, changed: &BTreeSet<String>) -> Record {
        let mut record = self.record.clone();
        record.owner.get_or_insert(self.checkout.owner);
        record.files.retain(|path, _| !changed.contains(path));

        for (path, local) in &self.checkout.files {
            let git = self.checkout.git_status(path);
            let deployed = record
                .files
                .entry(path.clone())
                .or_insert_with(|| Deployed {
                    entry: local.clone(),
                    checkout: self.checkout.id.clone(),
                    git,
                });
            // A file is often committed after its first deployment.
            if self.checkout.git.is_some() {
                deployed.git = git;
            }
        }
        record
    }
}
