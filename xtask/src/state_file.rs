//! JSON files in the build directory, in which a task remembers its earlier runs.

use std::fs;
use std::io::Write;

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::sources;

/// Reads a file. Returns the default if the file does not exist.
pub fn load<T: DeserializeOwned + Default>(name: &str) -> Result<T> {
    let path = sources::target_dir().join(name);
    if !path.exists() {
        return Ok(T::default());
    }

    let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&bytes)
        .with_context(|| format!("cannot parse {}; delete it", path.display()))
}

/// Replaces a file atomically, so that an interrupted task leaves the previous content.
pub fn save(name: &str, value: &impl Serialize) -> Result<()> {
    let path = sources::target_dir().join(name);
    let temporary = path.with_extension(std::process::id().to_string());
    let write = || {
        fs::create_dir_all(sources::target_dir())?;
        let mut file = fs::File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(value)?)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
