//! The paths of project files as users read and write them.

use std::path::Path;

use api_typed::size::human_size;
use compose_core::MountSource;
use directory_core::{Change, Entry};
use explain_types::shell::quote;

use crate::draft::Deployment;

/// Maximum number of files that a message names for one directory.
const MAX_NAMED: usize = 5;
/// Beginnings of the arguments whose values must not appear in a log.
const SECRET_FLAGS: [&str; 5] = ["--token", "--password", "--env", "-e", "--build-arg"];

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

/// Returns the refusal for the files that both sides have changed.
pub fn refusal(deployment: &Deployment<'_>, conflicts: &[(&MountSource, &[String])]) -> String {
    let mut lists = Vec::new();
    let mut chosen = Vec::new();
    for (mount, paths) in conflicts {
        lists.push(list(mount, paths));
        if paths.len() > MAX_NAMED {
            chosen.push(mount.name.clone());
        } else {
            chosen.extend(paths.iter().map(|path| in_project(mount, path)));
        }
    }

    let command = repetition(deployment);
    let with = |flag: &str| {
        let flags = chosen.iter().map(|path| format!("{flag} {}", quote(path)));
        format!("{command} {}", Vec::from_iter(flags).join(" "))
    };
    format!(
        "both you and a service have changed {}, so nothing was deployed\n\
         To replace the service's version with yours, {}\n\
         To keep the service's version, {}",
        lists.join(", "),
        with("--use-local"),
        with("--use-cluster")
    )
}

/// Returns the beginning of the advice to deploy with further flags.
fn repetition(deployment: &Deployment<'_>) -> String {
    if deployment.review.is_none() {
        return "deploy first, with".to_owned();
    }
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
