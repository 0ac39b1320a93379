//! Owners of new files: `USER[:GROUP]`, by number or by name.

use std::io::Read;
use std::path::Path;

use crate::error::{Context, LayerError};
use crate::tree::{Kind, Tree, lookup, resolve};

/// Maximum size of `/etc/passwd` and `/etc/group`, as in BuildKit.
const MAX_DATABASE_BYTES: u64 = 10 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    /// Looks names up in `tree`. Without a group, a name has its primary group, and a number the same number.
    ///
    /// As in BuildKit, an unknown user is root, and an unknown group is ignored. The second result then says what is unknown.
    pub fn parse(text: &str, tree: &dyn Tree) -> Result<(Owner, Option<String>), LayerError> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let (mut owner, mut unknown) = match well_known(user) {
            Some(id) => (Owner { uid: id, gid: id }, None),
            None => match find(tree, "/etc/passwd", user)?[..] {
                [Some(uid), Some(gid)] => (Owner { uid, gid }, None),
                _ => (
                    Owner { uid: 0, gid: 0 },
                    Some(format!("/etc/passwd has no user {user:?}")),
                ),
            },
        };

        if !group.is_empty() {
            let id = match well_known(group) {
                Some(id) => Some(id),
                None => find(tree, "/etc/group", group)?.first().copied().flatten(),
            };
            match id {
                Some(id) => owner.gid = id,
                None => unknown = unknown.or(Some(format!("/etc/group has no group {group:?}"))),
            }
        }
        Ok((owner, unknown))
    }
}

/// Returns the id of a user or group that needs no lookup.
fn well_known(name: &str) -> Option<u32> {
    if name.is_empty() || name == "root" {
        Some(0)
    } else {
        parse_id(name)
    }
}

/// The largest number is no id: `chown` would leave the owner as it is.
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Returns the third and fourth field of the first line for `name`. Nothing if there is none.
fn find(tree: &dyn Tree, file: &str, name: &str) -> Result<Vec<Option<u32>>, LayerError> {
    let path = resolve(tree, Path::new(file))?;
    let Some(metadata) = lookup(tree, &path)? else {
        return Ok(Vec::new());
    };
    if metadata.kind != Kind::File || metadata.size > MAX_DATABASE_BYTES {
        return Err(LayerError::invalid(
            Path::new(file),
            "not a regular file of at most 10 MiB",
        ));
    }
    let mut bytes = Vec::new();
    tree.open(&path)
        .and_then(|file| file.take(metadata.size).read_to_end(&mut bytes))
        .context("read", &path)?;
    let text = String::from_utf8_lossy(&bytes);
    let line = text
        .lines()
        .map(str::trim)
        .find(|line| line.split(':').next() == Some(name));
    Ok(line
        .map(|line| line.split(':').skip(2).take(2).map(parse_id).collect())
        .unwrap_or_default())
}
