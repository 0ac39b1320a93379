//! Answers the requests of a deployment, in a pod that has the volume mounted.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::path::Path;

use directory_core::{Change, Content, Current, NO_VERSION, Record, Request, Tree, Version};
use serde::Serialize;

use crate::files::{self, WaitingWriter, if_exists, wait_for_space};
use crate::store::{CHANGES, MAX_CHANGES_BYTES, PARENT, RECORD, Store, slots, write_link};
use crate::switch::{lineage, switch_with_limit};

/// Number of the current version's ancestors, and of other versions, that stay for rollbacks. An
/// App keeps ten revisions.
const KEPT_VERSIONS: usize = 12;

/// Answers a request. Blocks.
///
/// # Errors
/// If the input is incomplete, or the volume cannot be read or written. The request can then be
/// repeated.
pub fn respond(
    store: &Store,
    request: &Request,
    input: &mut dyn Read,
    output: &mut dyn Write,
) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let response = match request {
        Request::Current => serde_json::to_vec(&current(store)?),
        Request::Observe => serde_json::to_vec(&observe(store, serde_json::from_reader(input)?)?),
        Request::Begin(id) => {
            serde_json::to_vec(&begin(store, id, &serde_json::from_reader(input)?)?)
        }
        Request::Upload { id, is_unused } => {
            let mut positions = String::new();
            input.read_line(&mut positions)?;
            receive(store, id, serde_json::from_str(&positions)?, &mut input)?;
            complete(store, id, *is_unused)?;
            serde_json::to_vec(&())
        }
    };
    output.write_all(&response?)
}

fn current(store: &Store) -> io::Result<Current> {
    // If a version was applied only in part, the next switch applies the rest.
    let id = store.position()?.id;
    let record = if id == NO_VERSION {
        Record::default()
    } else {
        files::read_json(&store.version(&id)?.join(RECORD), u64::MAX)?
    };
    Ok(Current { id, record })
}

fn observe(store: &Store, paths: Vec<String>) -> io::Result<Tree> {
    let record = current(store)?.record;
    let root = store.live()?;
    let mut live = Tree::new();
    for path in paths {
        let found = match files::observe(&root, &path, None, None) {
            // Without root, size and time must show that a private file is unchanged.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let known = record.files.get(&path).map(|deployed| &deployed.entry);
                files::observe(&root, &path, known, None)
            }
            found => found,
        };
        if let Some(entry) = found.map_err(|error| files::at(&path, &error))? {
            live.insert(path, entry);
        }
    }
    Ok(live)
}

/// Stores the description of a version. Returns the positions of the changes that need an upload.
fn begin(store: &Store, id: &str, version: &Version) -> io::Result<Vec<usize>> {
    if store.position()?.id != version.parent {
        return Err(io::Error::other(
            "the claim got other files meanwhile; deploy again",
        ));
    }
    prune(store, id)?;
    let directory = store.version(id)?;
    if store.parent(id)?.is_none() {
        wait_for_space(|| store.create_directory(&directory))?;
        write_json(&directory.join(CHANGES), &version.changes)?;
        write_json(&directory.join(RECORD), &version.record)?;
    }
    write_link(
        &directory.join(PARENT).with_extension("pending"),
        &version.parent,
    )?;

    // An interrupted upload has left files that need not be sent again, if they are intact.
    let mut missing = Vec::new();
    for (position, change) in version.changes.iter().enumerate() {
        if change.upload_size().is_none() {
            continue;
        }
        let [_, slot] = slots(&directory, position);
        let is_intact = match files::open(&slot) {
            Ok(mut file) => is_result(change, &Content::copy(&mut file, &mut io::sink())?),
            // The upload replaces whatever cannot be opened.
            Err(_) => false,
        };
        if !is_intact {
            missing.push(position);
        }
    }
    Ok(missing)
}

fn is_result(change: &Change, content: &Content) -> bool {
    change
        .after
        .as_ref()
        .is_some_and(|after| after.content == *content)
}

fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(value)?;
    WaitingWriter(wait_for_space(|| File::create(path))?).write_all(&bytes)
}

/// Writes the uploaded files into their slots.
fn receive(store: &Store, id: &str, positions: Vec<usize>, input: &mut dyn Read) -> io::Result<()> {
    let directory = store.version(id)?;
    let changes = store.changes(id, u64::MAX)?;
    let temporary = directory.join("upload");
    for position in positions {
        let Some(change) = changes.get(position) else {
            return Err(io::Error::other("the upload does not fit its version"));
        };
        let mut bytes = Read::take(&mut *input, change.upload_size().unwrap_or(0));
        let copied = wait_for_space(|| File::create(&temporary))
            .and_then(|file| Content::copy(&mut bytes, &mut WaitingWriter(file)));
        let content = match copied {
            Ok(content) => content,
            Err(error) => {
                // The running service needs the space.
                if error.kind() == io::ErrorKind::StorageFull && store.parent(id)?.is_none() {
                    fs::remove_dir_all(&directory)?;
                }
                if_exists(fs::remove_file(&temporary))?;
                return Err(files::at(&change.path, &error));
            }
        };
        if !is_result(change, &content) {
            let path = &change.path;
            return Err(io::Error::other(format!(
                "{path} changed while it was copied; stop the program that writes it"
            )));
        }
        let [_, slot] = slots(&directory, position);
        wait_for_space(|| fs::rename(&temporary, &slot))?;
    }

    // Only the end of the input confirms that the sender has succeeded.
    io::copy(input, &mut io::sink()).map(drop)
}

/// Makes a version available to nodes.
fn complete(store: &Store, id: &str, is_unused: bool) -> io::Result<()> {
    let directory = store.version(id)?;
    // Only root can set owners. Otherwise that is left to the node.
    let applies_now = is_unused && rustix::process::geteuid().is_root();
    if !applies_now && directory.join(CHANGES).metadata()?.len() > MAX_CHANGES_BYTES {
        return Err(io::Error::other(
            "too many files have changed for one release; deploy them in parts of 100,000",
        ));
    }

    store.sync()?;
    let parent = directory.join(PARENT);
    fs::rename(parent.with_extension("pending"), parent)?;
    files::open(&directory)?.sync_all()?;
    if applies_now {
        switch_with_limit(store, id, u64::MAX)?;
    }
    Ok(())
}

/// Deletes abandoned uploads, and the versions to which no revision can return.
fn prune(store: &Store, next: &str) -> io::Result<()> {
    let _lock = store.lock()?;
    let ancestors = lineage(store, &store.position()?.id)?;
    let mut obsolete = Vec::from_iter(ancestors.iter().skip(KEPT_VERSIONS).cloned());
    let mut others = Vec::new();
    for entry in fs::read_dir(store.versions())? {
        let entry = entry?;
        let id = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type()?.is_dir() || id == next || ancestors.contains(&id) {
            continue;
        }
        match files::metadata(&entry.path().join(PARENT))? {
            Some(link) => others.push((link.modified()?, id)),
            None => obsolete.push(id),
        }
    }
    others.sort();
    obsolete.extend(
        others
            .into_iter()
            .rev()
            .skip(KEPT_VERSIONS)
            .map(|(_, id)| id),
    );

    for id in obsolete {
        let directory = store.version(&id)?;
        if_exists(fs::remove_file(directory.join(PARENT)))?;
        if_exists(fs::remove_dir_all(directory))?;
    }
    Ok(())
}
