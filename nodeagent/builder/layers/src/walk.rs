//! Traversal of directories without recursion.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::budget::Meter;
use crate::error::{Context, LayerError};

/// Calls `visit` for each path below `root`, sorted by name and parents first. It returns whether to enter the path.
pub(crate) fn walk(
    root: &Path,
    meter: &Meter,
    list: impl Fn(&Path) -> io::Result<Vec<OsString>>,
    mut visit: impl FnMut(&Path) -> Result<bool, LayerError>,
) -> Result<(), LayerError> {
    let enter = |directory: PathBuf| {
        let mut names = list(&directory).context("list", &directory)?;
        meter.hold(
            names
                .iter()
                .map(|name| name.len() + size_of::<OsString>())
                .sum(),
        )?;
        names.sort_unstable();
        Ok::<_, LayerError>((directory, names.into_iter()))
    };
    let mut open = vec![enter(root.to_owned())?];
    while let Some((directory, names)) = open.last_mut() {
        let Some(name) = names.next() else {
            open.pop();
            continue;
        };
        if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().contains(&b'/') {
            return Err(LayerError::invalid(
                directory,
                format!("{name:?} is not a valid file name"),
            ));
        }
        let path = directory.join(name);
        meter.entry(&path)?;
        if visit(&path)? {
            open.push(enter(path)?);
        }
    }
    Ok(())
}
