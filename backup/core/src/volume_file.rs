//! Compares the files that nodes have of a volume with its backup, and decides which data a restore
//! uses.
//!
//! A local volume is one *file* on a node. After a node was lost or a move was interrupted, several
//! nodes can have a file of the same volume. The *target* is the node on which the volume is
//! restored. Files and backups are compared by their [`Summary`]. If a file may hold data that a
//! restore would lose, the user has to make a [`Choice`].

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use jiff::Timestamp;

/// Metadata of all files in a volume. Restores and moves preserve it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Hash of their paths, sizes and modification times.
    pub digest: u64,
    /// Latest modification time. It is from the clock of the pods, not of the host that has made
    /// the backup.
    pub modified: Timestamp,
    /// Sum of their sizes.
    pub bytes: u64,
}

/// Age of some data, compared with other data of the same volume. Wrong clocks can reverse `Newer`
/// and `Older`, so neither is a reason to delete anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// All files have the same sizes and modification times.
    Same,
    /// It was modified later.
    Newer,
    /// It was modified earlier.
    Older,
    /// One of them cannot be listed, or they differ although their latest modification is the same.
    Unknown,
}

/// File of a volume on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundFile {
    /// Name of the node.
    pub node: String,
    /// Its contents; `None` if they were not listed.
    pub summary: Option<Summary>,
}

/// Flags by which the user decides about files that differ from the backup. With both, the newer
/// data is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Whether to use the file.
    pub adopt: bool,
    /// Whether to use the backup.
    pub overwrite: bool,
}

/// Relation of a volume to the node on which it is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignment {
    /// The volume is assigned to another node.
    Elsewhere,
    /// It is assigned to this node, but not bound to its claim.
    Unbound,
    /// It is assigned to this node and bound, so pods may be using its file.
    Bound,
}

/// Data of a volume in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackedUp {
    /// The backup has these files.
    Data(Summary),
    /// The claim is excluded from backups.
    Excluded,
    /// The volume could not be read, or is newer than the backup.
    Missing,
}

/// Facts about one volume that is restored.
#[derive(Clone, Copy, Debug)]
pub struct VolumeState<'a> {
    /// Node on which it is restored.
    pub target: &'a str,
    /// Its relation to that node.
    pub assignment: Assignment,
    /// Its files on all nodes that can be reached.
    pub files: &'a [FoundFile],
    /// Its data in the backup.
    pub backup: BackedUp,
}

/// Source of the data of a restored volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileAction {
    /// The volume is assigned to the node of this file.
    Use(FoundFile),
    /// The data of the backup is written to the target.
    Upload {
        /// Whether the target has a file, which becomes a replaced file.
        replace: bool,
    },
    /// An empty volume is created on the target.
    CreateEmpty,
}

/// Reason why a volume is not restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileRefusal {
    /// A node has other data than the backup. The field describes its file.
    #[error(
        "{0}. Use that file with --adopt, or the backup with --overwrite, after which \
         `orlop volume recover` has the replaced file"
    )]
    Differs(String),
    /// Another node has data that the file in use may lack.
    #[error(
        "{description}. A restore does not replace a file that is in use; switch to the other file \
         with `orlop volume move CLAIM --to-node {node} --adopt`, or leave the claim as it is with \
         --skip-data"
    )]
    InUse {
        /// Node of the other file.
        node: String,
        /// Age of that file.
        description: String,
    },
    /// The backup has no data, and another node has a different file than the expected one. The
    /// field describes it.
    #[error("{0}. Use the newest file with --adopt, or the present one with --overwrite")]
    DiffersWithoutBackup(String),
    /// Only another node than the expected one has data.
    #[error(
        "its data is not in the backup, but node {0} has a file of the volume; use it with --adopt"
    )]
    OnlyOnNode(String),
    /// Nothing has data.
    #[error(
        "its data is not in the backup; choose another one with --backup, or go on without it with \
         --skip-data"
    )]
    NoData,
}

/// Returns the age of `data`, compared with `other`.
pub fn compare(data: Option<Summary>, other: Option<Summary>) -> Age {
    let (Some(data), Some(other)) = (data, other) else {
        return Age::Unknown;
    };
    if data == other {
        Age::Same
    } else if data.modified > other.modified {
        Age::Newer
    } else if data.modified < other.modified {
        Age::Older
    } else {
        Age::Unknown
    }
}

/// Decides where a volume gets its data from.
///
/// # Errors
/// When there is no data, or when the user must choose between a file and the backup.
pub fn decide(state: &VolumeState, choice: Choice) -> Result<FileAction, FileRefusal> {
    let target_file = state.files.iter().find(|file| file.node == state.target);
    // `max_by_key` returns the last of equal elements, so appending the target's file lets it win a
    // tie.
    let newest = state
        .files
        .iter()
        .chain(target_file)
        .max_by_key(|file| file.summary.map(|summary| summary.modified));

    let backup = match (state.backup, target_file) {
        (_, Some(target_file)) if state.assignment == Assignment::Bound => {
            return decide_in_use(state, target_file, choice);
        }
        (BackedUp::Data(summary), _) => Some(summary),
        (BackedUp::Excluded, Some(target_file)) => {
            return decide_among_files(target_file, newest, choice);
        }
        (BackedUp::Missing, Some(target_file)) if state.assignment == Assignment::Unbound => {
            return decide_among_files(target_file, newest, choice);
        }
        _ => return decide_without_backup(state.backup, newest, choice),
    };

    // `--adopt` selects the newest file. Together with `--overwrite`, a newer backup wins.
    let age = |file: &FoundFile| compare(file.summary, backup);
    if choice.adopt
        && let Some(file) = newest
    {
        let prefers_backup = choice.overwrite && age(file) == Age::Older;
        if !prefers_backup {
            return Ok(FileAction::Use(file.clone()));
        }
    }

    // The target's file can make the upload unnecessary.
    let is_usable = |file: &&FoundFile| match age(file) {
        Age::Same => true,
        // The volume outlived its claim on this node, so its file has the latest writes.
        Age::Newer => state.assignment == Assignment::Unbound && !choice.overwrite,
        Age::Older | Age::Unknown => false,
    };
    let usable = target_file.filter(is_usable);
    let chosen_summary = usable.map_or(backup, |file| file.summary);

    // Without `--overwrite`, refuse to replace the target's file, or to ignore a file that may be
    // newer. The newest file is checked first, so that the error describes it.
    let may_lose_data = |file: &&FoundFile| {
        if file.node == state.target {
            usable.is_none()
        } else {
            matches!(
                compare(file.summary, chosen_summary),
                Age::Newer | Age::Unknown
            )
        }
    };
    if !choice.overwrite
        && let Some(file) = newest.into_iter().chain(state.files).find(may_lose_data)
    {
        return Err(FileRefusal::Differs(file.describe(backup, "the backup")));
    }

    match usable {
        Some(file) => Ok(FileAction::Use(file.clone())),
        None => Ok(FileAction::Upload {
            replace: target_file.is_some(),
        }),
    }
}

/// Keeps the file of a bound volume, unless another node may have writes that it lacks.
fn decide_in_use(
    state: &VolumeState,
    target_file: &FoundFile,
    choice: Choice,
) -> Result<FileAction, FileRefusal> {
    // With `--overwrite` alone, the user has given up the files on other nodes.
    if choice.wants_backup() {
        return Ok(FileAction::Use(target_file.clone()));
    }

    let backup = if let BackedUp::Data(summary) = state.backup {
        Some(summary)
    } else {
        None
    };
    for file in state.files {
        if file.node == target_file.node {
            continue;
        }
        let versus_target = compare(file.summary, target_file.summary);
        let versus_backup = compare(file.summary, backup);
        let description = match (versus_target, versus_backup) {
            (Age::Newer, _) | (Age::Unknown, Age::Newer | Age::Unknown) => {
                file.describe(target_file.summary, "the one in use")
            }
            // The file in use may look newer only because a pod has started on its outdated data.
            // The other file can still hold writes that it lacks.
            (Age::Older, Age::Newer) if !choice.adopt => file.describe(backup, "the backup"),
            _ => continue,
        };
        return Err(FileRefusal::InUse {
            node: file.node.clone(),
            description,
        });
    }
    Ok(FileAction::Use(target_file.clone()))
}

/// Chooses between the file of the target and the newest file, for a volume whose data is not in
/// the backup.
fn decide_among_files(
    target_file: &FoundFile,
    newest: Option<&FoundFile>,
    choice: Choice,
) -> Result<FileAction, FileRefusal> {
    match newest.filter(|file| file.node != target_file.node) {
        Some(file) if choice.adopt => Ok(FileAction::Use(file.clone())),
        Some(file) if !choice.overwrite => Err(FileRefusal::DiffersWithoutBackup(
            file.describe(target_file.summary, "the present one"),
        )),
        _ => Ok(FileAction::Use(target_file.clone())),
    }
}

fn decide_without_backup(
    backup: BackedUp,
    newest: Option<&FoundFile>,
    choice: Choice,
) -> Result<FileAction, FileRefusal> {
    match newest {
        Some(file) if choice.adopt => Ok(FileAction::Use(file.clone())),
        _ if backup == BackedUp::Excluded => Ok(FileAction::CreateEmpty),
        Some(file) => Err(FileRefusal::OnlyOnNode(file.node.clone())),
        None => Err(FileRefusal::NoData),
    }
}

// === impl Choice ===

impl Choice {
    /// Returns whether the backup is used whatever the files contain.
    pub fn wants_backup(self) -> bool {
        self.overwrite && !self.adopt
    }
}

// === impl Summary ===

impl Summary {
    /// Adds a file or directory. The order of the calls does not matter.
    pub fn add(&mut self, path: &[u8], size: u64, modified: Timestamp) {
        let mut hasher = DefaultHasher::new();
        (path, size, modified).hash(&mut hasher);
        self.digest = self.digest.wrapping_add(hasher.finish());
        self.modified = self.modified.max(modified);
        self.bytes = self.bytes.saturating_add(size);
    }
}

// === impl FoundFile ===

impl FoundFile {
    /// Returns a sentence that compares the age of this file with `other`. The sentence calls the
    /// other data `name`, for example "the backup".
    pub fn describe(&self, other: Option<Summary>, name: &str) -> String {
        let relation = match compare(self.summary, other) {
            Age::Same => format!("has the same files as {name}"),
            Age::Newer => format!("is newer than {name}"),
            Age::Older => format!("is older than {name}"),
            Age::Unknown => format!("may be newer or older than {name}"),
        };
        let times = match (self.summary, other) {
            (Some(summary), Some(other)) if summary != other => {
                format!(
                    " (last modified {:.0}, and {name} {:.0})",
                    summary.modified, other.modified
                )
            }
            _ => String::new(),
        };
        format!(
            "node {} has a file of the volume that {relation}{times}",
            self.node
        )
    }
}

#[cfg(test)]
mod tests {
    use super::Assignment::{Bound, Elsewhere, Unbound};
    use super::*;

    fn summary(second: i64) -> Summary {
        let mut summary = Summary::default();
        summary.add(b"rows", 1, Timestamp::from_second(second).unwrap());
        summary
    }

    /// Decides for the target `a`. The backup is from second 5, and a file from second 0 cannot be
    /// listed.
    fn decision(
        backup: BackedUp,
        assignment: Assignment,
        files: &[(&str, i64)],
        flags: &str,
    ) -> String {
        let found = |(node, second): &(&str, i64)| FoundFile {
            node: (*node).to_owned(),
            summary: (*second > 0).then(|| summary(*second)),
        };
        let files: Vec<_> = files.iter().map(found).collect();
        let choice = Choice {
            adopt: flags.contains("adopt"),
            overwrite: flags.contains("overwrite"),
        };
        match decide(
            &VolumeState {
                target: "a",
                assignment,
                files: &files,
                backup,
            },
            choice,
        ) {
            Ok(FileAction::Use(file)) => format!("use {}", file.node),
            Ok(action) => format!("{action:?}"),
            Err(refusal) => refusal.to_string(),
        }
    }

    #[test]
    fn file_that_differs_from_the_backup_is_never_given_up_without_a_flag() {
        let check = |assignment, files: &[(&str, i64)], flags, expected: &str| {
            let actual = decision(BackedUp::Data(summary(5)), assignment, files, flags);
            assert!(actual.contains(expected), "{files:?} {flags}: {actual}");
        };
        check(Elsewhere, &[], "", "replace: false");
        check(Elsewhere, &[], "adopt", "replace: false");
        check(
            Elsewhere,
            &[("a", 9)],
            "",
            "node a has a file of the volume that is newer than the backup",
        );
        check(Elsewhere, &[("a", 9)], "adopt", "use a");
        check(Elsewhere, &[("a", 9)], "overwrite", "replace: true");
        check(Elsewhere, &[("a", 9)], "adopt overwrite", "use a");
        check(Elsewhere, &[("a", 1)], "adopt overwrite", "replace: true");
        check(Elsewhere, &[("a", 0)], "", "may be newer or older");
        // An interrupted restore has written this file.
        check(Elsewhere, &[("a", 5)], "", "use a");
        check(Elsewhere, &[("a", 5)], "overwrite", "use a");
        check(Unbound, &[("a", 9)], "", "use a");
        check(Unbound, &[("a", 1)], "", "is older than the backup");
        check(Unbound, &[("a", 7), ("b", 9)], "", "node b has");
        check(Bound, &[("a", 0)], "overwrite", "use a");
        // The volume was moved after the backup, and the store was restored.
        check(
            Bound,
            &[("b", 9)],
            "",
            "node b has a file of the volume that is newer",
        );
        check(Bound, &[("b", 9)], "adopt", "use b");
        check(Bound, &[("b", 1)], "", "replace: false");
    }

    #[test]
    fn only_an_excluded_volume_is_created_empty() {
        assert_eq!(decision(BackedUp::Excluded, Bound, &[], ""), "CreateEmpty");
        assert_eq!(
            decision(BackedUp::Excluded, Unbound, &[("a", 1)], "overwrite"),
            "use a"
        );
        assert!(decision(BackedUp::Missing, Bound, &[], "overwrite").contains("--skip-data"));
        assert!(
            decision(BackedUp::Missing, Elsewhere, &[("a", 1)], "overwrite").contains("--adopt")
        );
        assert_eq!(
            decision(BackedUp::Missing, Elsewhere, &[("a", 1)], "adopt"),
            "use a"
        );
    }

    #[test]
    fn file_of_the_target_does_not_hide_a_newer_one() {
        let check = |backup, assignment, [a, b]: [i64; 2], flags, expected: &str| {
            let actual = decision(backup, assignment, &[("a", a), ("b", b)], flags);
            assert!(actual.contains(expected), "{a} {b} {flags}: {actual}");
        };
        let data = BackedUp::Data(summary(5));
        check(
            data,
            Bound,
            [7, 9],
            "",
            "node b has a file of the volume that is newer than the one in use",
        );
        check(data, Bound, [7, 9], "adopt", "--to-node b --adopt");
        check(data, Bound, [7, 9], "overwrite", "use a");
        check(data, Bound, [9, 7], "", "is newer than the backup");
        check(data, Bound, [9, 7], "adopt", "use a");
        check(data, Bound, [9, 5], "", "use a");
        check(data, Bound, [0, 9], "", "may be newer or older");
        check(data, Bound, [0, 1], "", "use a");
        for backup in [BackedUp::Missing, BackedUp::Excluded] {
            check(backup, Unbound, [7, 9], "", "is newer than the present one");
            check(backup, Unbound, [7, 9], "adopt", "use b");
            check(backup, Unbound, [9, 7], "", "use a");
        }
    }
}
