//! Brings the live files from one version to another version.
//!
//! Versions form a tree, because a deployment can follow a rollback. A switch reverts versions up
//! to the common ancestor, and then applies versions down to the target. It never replaces or
//! removes a file that the service has changed, unless the user has forced that change.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use directory_core::{ANY_VERSION, Change, Content, Entry, MAX_REPORTED, NO_VERSION};

use crate::files::{self, if_exists};
use crate::store::{MAX_CHANGES_BYTES, Store, slots};

/// Maximum number of ancestors to follow. A tenant could make them a cycle.
const MAX_ANCESTORS: usize = 100;
/// Time after which a switch fails. A tenant can forge long versions, and huge sparse files.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Result of a switch.
#[derive(Debug, PartialEq, Eq)]
pub enum Switched {
    /// The files have the version, except for the files that the service has changed. The set has
    /// the first paths of these files.
    Done(BTreeSet<String>),
    /// The volume lacks the version, for example after a restore. The files stay as they are.
    UnknownVersion,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Apply,
    Revert,
}

struct Switch<'a> {
    store: &'a Store,
    max_changes_bytes: u64,
    deadline: Instant,
    skipped: BTreeSet<String>,
}

/// A change in the direction in which it is made.
struct Replacement<'a> {
    root: &'a Path,
    path: &'a str,
    from: Option<&'a Entry>,
    to: Option<&'a Entry>,
    from_slot: PathBuf,
    to_slot: PathBuf,
    is_forced: bool,
}

/// Gives the live files the version `target`. Blocks.
///
/// # Errors
/// If the volume cannot be read or written. No service may start until another call has succeeded,
/// which can have another target.
pub fn switch(store: &Store, target: &str) -> io::Result<Switched> {
    switch_with_limit(store, target, MAX_CHANGES_BYTES)
}

pub(crate) fn switch_with_limit(
    store: &Store,
    target: &str,
    max_changes_bytes: u64,
) -> io::Result<Switched> {
    let _lock = store.lock()?;
    store.nest()?;
    let mut switch = Switch {
        store,
        max_changes_bytes,
        deadline: Instant::now() + TIMEOUT,
        skipped: BTreeSet::new(),
    };

    // Finish an interrupted step, in the direction of the target.
    let wanted = lineage(store, target)?;
    let position = store.position()?;
    if position.is_partial {
        if target == ANY_VERSION || wanted.contains(&position.id) {
            switch.step(&position.id, Direction::Apply)?;
        } else {
            switch.step(&position.id, Direction::Revert)?;
        }
    }
    if target == ANY_VERSION {
        return Ok(Switched::Done(switch.skipped));
    }

    let present = lineage(store, &store.position()?.id)?;
    let Some(common) = present.iter().find(|id| wanted.contains(id)) else {
        return Ok(Switched::UnknownVersion);
    };
    for id in present.iter().take_while(|id| *id != common) {
        switch.step(id, Direction::Revert)?;
    }
    for id in wanted.iter().rev().skip_while(|id| *id != common).skip(1) {
        switch.step(id, Direction::Apply)?;
    }
    Ok(Switched::Done(switch.skipped))
}

/// Returns a version and its ancestors, as far as the volume has them.
pub(crate) fn lineage(store: &Store, id: &str) -> io::Result<Vec<String>> {
    let mut ids = Vec::new();
    let mut id = id.to_owned();
    while ids.len() < MAX_ANCESTORS
        && let Some(parent) = store.parent(&id)?
    {
        ids.push(std::mem::replace(&mut id, parent));
    }
    if id == NO_VERSION {
        ids.push(id);
    }
    Ok(ids)
}

fn content(entry: Option<&Entry>) -> Option<&Content> {
    entry.map(|entry| &entry.content)
}

fn is_directory(entry: Option<&Entry>) -> bool {
    entry.is_some_and(Entry::is_directory)
}

// === impl Switch ===

impl Switch<'_> {
    fn check_deadline(&self) -> io::Result<()> {
        if Instant::now() > self.deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Returns whether the service has changed or deleted a file that a version has added.
    fn has_changed_addition(&self, version: &Path, changes: &[Change]) -> io::Result<bool> {
        let root = self.store.live()?;
        for (position, change) in changes.iter().enumerate() {
            self.check_deadline()?;
            let (None, Some(size)) = (&change.before, change.upload_size()) else {
                continue;
            };
            // A file that is in its slot is not live.
            let [_, slot] = slots(version, position);
            if files::metadata(&slot)?.is_some() {
                continue;
            }

            let path = &change.path;
            if !files::is_reachable(&root, path)?
                || files::metadata(&root.join(path))?.is_none_or(|found| found.len() != size)
            {
                return Ok(true);
            }
            let added = change.after.as_ref();
            let live = files::observe(&root, path, added, Some(self.deadline))?;
            if content(live.as_ref()) != content(added) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies or reverts the changes of one version.
    fn step(&mut self, id: &str, direction: Direction) -> io::Result<()> {
        self.check_deadline()?;
        let store = self.store;
        let root = store.live()?;
        let version = store.version(id)?;
        let changes = store.changes(id, self.max_changes_bytes)?;
        let replacements = changes.iter().enumerate().map(|(position, change)| {
            let mut sides = [change.before.as_ref(), change.after.as_ref()];
            let mut slots = slots(&version, position);
            if direction == Direction::Revert {
                sides.reverse();
                slots.reverse();
            }
            let [from, to] = sides;
            let [from_slot, to_slot] = slots;
            Replacement {
                root: &root,
                path: &change.path,
                from,
                to,
                from_slot,
                to_slot,
                is_forced: change.is_forced && direction == Direction::Apply,
            }
        });

        // The added files can be one set of data, of which a part is useless.
        let keeps_additions =
            direction == Direction::Revert && self.has_changed_addition(&version, &changes)?;
        store.set_position(id, true)?;

        // A directory is removed after its content, and created before its content.
        let removals = replacements.clone().rev().filter(|next| next.to.is_none());
        let others = replacements.clone().filter(|next| next.to.is_some());
        for replacement in removals.chain(others) {
            self.check_deadline()?;
            let path = replacement.path;
            let is_done = if keeps_additions && replacement.to.is_none() {
                is_directory(replacement.from)
            } else {
                replacement
                    .run(self.deadline)
                    .map_err(|error| files::at(path, &error))?
            };
            if !is_done && self.skipped.len() < MAX_REPORTED {
                self.skipped.insert(path.to_owned());
            }
        }

        // Adding their content has changed the times of the new directories.
        for Replacement { path, from, to, .. } in replacements {
            self.check_deadline()?;
            if let (None, Some(entry)) = (from, to)
                && entry.is_directory()
                && files::is_reachable(&root, path)?
            {
                if_exists(files::set_time(&root.join(path), entry))?;
            }
        }

        store.sync()?;
        match direction {
            Direction::Apply => store.set_position(id, false),
            Direction::Revert => {
                store.set_position(store.parent(id)?.as_deref().unwrap_or(NO_VERSION), false)
            }
        }
    }
}

// === impl Replacement ===

impl Replacement<'_> {
    /// Makes the change, or finishes it. Returns `false` if the service's change prevents that.
    fn run(&self, deadline: Instant) -> io::Result<bool> {
        if !files::is_reachable(self.root, self.path)? {
            return Ok(self.to.is_none());
        }
        let file = self.root.join(self.path);

        // A change of permissions holds whatever the service has written.
        if content(self.from) == content(self.to) {
            if let Some(to) = self.to {
                if_exists(files::set_permissions(&file, to))?;
            }
            return Ok(true);
        }

        // A file of another size is the service's file, however large it has become.
        let sizes = [self.from, self.to].map(|side| side.and_then(Entry::size));
        if !self.is_forced
            && files::metadata(&file)?
                .is_some_and(|found| found.is_file() && !sizes.contains(&Some(found.len())))
        {
            return Ok(false);
        }

        // Size and time identify the content only if they differ between the two sides.
        let stamp = |entry: &Entry| (entry.size(), entry.mtime);
        let is_ambiguous = self.from.map(stamp) == self.to.map(stamp);
        let known = if is_ambiguous { None } else { self.from };
        let live = files::observe(self.root, self.path, known, Some(deadline))?;
        let live = live.as_ref();
        if content(live) == content(self.to) {
            if let Some(to) = self.to {
                files::set_permissions(&file, to)?;
            }
            return Ok(true);
        }

        // A crash can leave the path empty, so only an existing file counts as the service's file.
        let is_changed = live.is_some() && content(live) != content(self.from);
        if (is_changed && !self.is_forced) || !self.prepare_slot()? {
            return Ok(false);
        }
        if is_directory(live) {
            if !self.remove_directory(&file)? {
                return Ok(self.to.is_none());
            }
        } else if live.is_some() {
            if_exists(fs::remove_file(&self.from_slot))?;
            if self.to.is_none() || is_directory(self.to) {
                fs::rename(&file, &self.from_slot)?;
            } else {
                // Other pods can be running, and must always find the file.
                fs::hard_link(&file, &self.from_slot)?;
            }
        }

        match self.to {
            Some(to) if to.is_directory() => {
                fs::create_dir(&file)?;
                files::set_permissions(&file, to)?;
            }
            Some(_) => fs::rename(&self.to_slot, &file)?,
            None => {}
        }
        Ok(true)
    }

    /// Makes the next file ready to become live. Returns `false` if it is gone, because the service
    /// changed it when it was last live.
    fn prepare_slot(&self) -> io::Result<bool> {
        let Some(to) = self.to.filter(|to| !to.is_directory()) else {
            return Ok(true);
        };
        if files::metadata(&self.to_slot)?.is_none() {
            let Content::Link(target) = &to.content else {
                return Ok(false);
            };
            symlink(target, &self.to_slot)?;
        }
        files::set_permissions(&self.to_slot, to)?;
        files::set_time(&self.to_slot, to)?;
        Ok(true)
    }

    /// Returns `false` if the directory stays, because it is mounted or has files of the service.
    fn remove_directory(&self, directory: &Path) -> io::Result<bool> {
        if self.path.is_empty() {
            return Ok(false);
        }
        match fs::remove_dir(directory) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
            result => result.map(|()| true),
        }
    }
}
