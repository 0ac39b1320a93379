//! The paths of project files as users read and write them.

use std::path::Path;

use api_typed::size::human_size;
use compose_core::MountSource;
use directory_core::{Change, Checkout, Entry, GitStatus};
use explain_types::shell::quote;

use super::claim::ClaimCopy;
use crate::draft::Deployment;

/// Maximum number of files that a message names for one directory.
const MAX_NAMED: usize = 5;
/// Beginnings of the arguments whose values must not appear in a log.
const SECRET_FLAGS: [&str; 5] = ["--token", "--password", "--env", "-e", "--build-arg"];
/// End of a refusal whose advice names a directory.
const WHOLE_DIRECTORY: &str = "\n\
    That decides for all your changes in the directory; name a file instead if it stands alone.\n\
    Replace a database only with `orlop volume import`, which also removes the cluster's journals";

/// Returns the path inside of a mounted directory that the value of a flag names.
pub fn path_in(mount: &MountSource, chosen: &str) -> Option<String> {
    let chosen = Path::new(".").join(chosen);
    let directories = [Path::new(".").join(&mount.name), mount.path.clone()];
    let directory = directories
        .iter()
        .find(|directory| chosen.starts_with(directory))?;
    let parts = chosen.iter().skip(directory.iter().count());
    Some(Vec::from_iter(parts.map(|part| part.to_string_lossy())).join("/"))
}

fn in_project(mount: &MountSource, path: &str) -> String {
    format!("{}/{path}", mount.name)
}

fn list(mount: &MountSource, paths: &[String]) -> String {
    let named = paths
        .iter()
        .take(MAX_NAMED)
        .map(|path| in_project(mount, path));
    let text = Vec::from_iter(named).join(", ");
    match paths.len().saturating_sub(MAX_NAMED) {
        0 => text,
        rest => format!("{text} and {rest} more"),
    }
}

/// Returns the lines of the plan for the changes of a directory.
pub fn steps(mount: &MountSource, changes: &[Change]) -> Vec<String> {
    let mut copied = Vec::new();
    let mut adjusted = Vec::new();
    let mut deleted = Vec::new();
    for Change {
        path,
        before,
        after,
        ..
    } in changes
    {
        match (before, after) {
            (Some(before), Some(after)) if before.content == after.content => {
                adjusted.push(path.clone())
            }
            _ if before.iter().chain(after).all(Entry::is_directory) => {}
            (_, Some(_)) => copied.push(path.clone()),
            (_, None) => deleted.push(path.clone()),
        }
    }

    let claim = format!("PersistentVolumeClaim/{}", mount.claim);
    let mut lines = Vec::new();
    if !copied.is_empty() {
        let size = human_size(changes.iter().filter_map(Change::upload_size).sum());
        lines.push(format!("copy {} ({size}) to {claim}", list(mount, &copied)));
    }
    if !adjusted.is_empty() {
        lines.push(format!(
            "set the owner and mode of {} in {claim}",
            list(mount, &adjusted)
        ));
    }
    if !deleted.is_empty() {
        lines.push(format!("delete {} from {claim}", list(mount, &deleted)));
    }
    lines
}

/// Explains why files that the checkout lacks are not deleted.
pub fn absent(mount: &MountSource, paths: &[String]) -> String {
    format!(
        "Missing here, but kept in the cluster: {}; --use-local FILE deletes a file there",
        list(mount, paths)
    )
}

/// Returns whether the advice for conflicts names their whole directory. A file that Git does not
/// track can be a part of a database, whose files must all come from one side.
fn needs_whole_directory(checkout: &Checkout, conflicts: &[String]) -> bool {
    conflicts.len() > MAX_NAMED
        || conflicts
            .iter()
            .any(|path| checkout.git_status(path) != GitStatus::Tracked)
}

/// Returns the refusal for the files that both sides have changed.
pub fn refusal(deployment: &Deployment<'_>, claims: &[&ClaimCopy]) -> String {
    let mut lists = Vec::new();
    let mut chosen = Vec::new();
    let mut remark = "";
    for claim in claims {
        let mount = &claim.mount;
        lists.push(list(mount, &claim.conflicts));
        if needs_whole_directory(&claim.files.checkout, &claim.conflicts) {
            chosen.push(mount.name.clone());
            remark = WHOLE_DIRECTORY;
        } else {
            chosen.extend(claim.conflicts.iter().map(|path| in_project(mount, path)));
        }
    }

    let command = match deployment.review {
        Some(_) => repetition(),
        None => "deploy first, with".to_owned(),
    };
    format!(
        "both you and a service or another checkout have changed {}, so nothing was deployed\n\
         To replace the cluster's version with yours, {command} {}\n\
         To keep the cluster's version, {command} {}{remark}",
        lists.join(", "),
        flags("--use-local", &chosen),
        flags("--use-cluster", &chosen)
    )
}

/// Returns a flag for each path.
pub fn flags(flag: &str, paths: &[String]) -> String {
    Vec::from_iter(paths.iter().map(|path| format!("{flag} {}", quote(path)))).join(" ")
}

/// Returns the beginning of the advice to deploy with further flags.
pub fn repetition() -> String {
    let mut command = "run: orlop".to_owned();
    for argument in std::env::args_os().skip(1) {
        let argument = argument.to_string_lossy();
        if SECRET_FLAGS.iter().any(|flag| argument.starts_with(flag)) {
            return "repeat the command with".to_owned();
        }
        command = format!("{command} {}", quote(&argument));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tracked_files_are_chosen_singly() {
        let checkout = Checkout {
            git: Some([("app.conf".to_owned(), GitStatus::Tracked)].into()),
            ..Checkout::default()
        };
        assert!(!needs_whole_directory(&checkout, &["app.conf".to_owned()]));
        assert!(needs_whole_directory(&checkout, &["app.db".to_owned()]));
    }
}
