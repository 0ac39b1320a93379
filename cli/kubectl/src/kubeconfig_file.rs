//! Changes kubeconfig files as plain documents, so that fields that Orlop does not know are kept.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atomic_file::{Access, AtomicFile, Durability};
use serde_json::{Map, Value, json};

use crate::error::{Error, Result, message};
use crate::yaml;

/// Maximum number of attempts to take the lock of a file.
const LOCK_ATTEMPTS: usize = 50;
/// Delay between these attempts.
const LOCK_INTERVAL: Duration = Duration::from_millis(100);
/// Age of a lock file whose process must have been killed. A change takes milliseconds.
const LOCK_EXPIRY: Duration = Duration::from_secs(30);

/// Lock file that kubectl uses, too. It is removed when this is dropped.
struct Lock(PathBuf);

/// Reads a file. One that is missing or empty has no entries.
pub fn read(path: &Path) -> Result<Value> {
    let failed = |reason: String| {
        Error::Message(format!(
            "error loading config file \"{}\": {reason}",
            path.display()
        ))
    };
    let bytes =
        atomic_file::if_exists(std::fs::read(path)).map_err(|error| failed(error.to_string()))?;
    match yaml::parse(&bytes.unwrap_or_default())
        .map_err(|error| failed(error.to_string()))?
        .as_mut_slice()
    {
        [] => Ok(json!({"apiVersion": "v1", "kind": "Config"})),
        [config] if config.is_object() => Ok(config.take()),
        _ => Err(failed("it must contain one object".to_owned())),
    }
}

/// Returns the first file for which `has` is true; otherwise the first one that exists, or the last one.
pub fn choose(files: &[PathBuf], has: impl Fn(&Value) -> bool) -> Result<&Path> {
    for path in files {
        if has(&read(path)?) {
            return Ok(path);
        }
    }
    match files.iter().find(|path| path.exists()).or(files.last()) {
        Some(path) => Ok(path),
        None => message("cannot find a kubeconfig; set --kubeconfig or $KUBECONFIG"),
    }
}

/// Whether the mode of a file forbids writing. Root could write it all the same.
pub(crate) fn is_read_only(path: &Path) -> Result<bool> {
    Ok(std::fs::metadata(path)?.permissions().readonly())
}

/// Changes or creates a file atomically. Its mode, its owner and a symbolic link to it are kept.
pub fn modify(path: &Path, change: impl FnOnce(&mut Value) -> Result<()>) -> Result<()> {
    let failed =
        |error: std::io::Error| Error::Message(format!("cannot write {}: {error}", path.display()));
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(failed)?;
    }
    let _lock = Lock::take(path).map_err(failed)?;
    let mut config = read(path)?;
    change(&mut config)?;
    write(path, yaml::to_string(&config).as_bytes()).map_err(failed)
}

fn write(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let exists = path.try_exists()?;
    let target = if exists {
        std::fs::canonicalize(path)?
    } else {
        path.to_owned()
    };
    let mut file = AtomicFile::create(&target, Access::Owner)?;
    file.write_all(content)?;
    if exists {
        // Replacing a file needs no permission for the file itself, so check it.
        let previous = std::fs::File::options()
            .append(true)
            .open(&target)?
            .metadata()?;
        copy_access(&previous, file.temporary_path())?;
    }
    file.commit(Durability::Synced)
}

#[cfg(unix)]
fn copy_access(previous: &std::fs::Metadata, path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
    chown(path, Some(previous.uid()), None)?;
    // After `sudo cp` and `chown USER`, the owner is not in the file's group. Its access must not pass to another group.
    let mask = if chown(path, None, Some(previous.gid())).is_ok() {
        0o777
    } else {
        0o707
    };
    std::fs::set_permissions(
        path,
        std::fs::Permissions::from_mode(previous.mode() & mask),
    )
}

#[cfg(not(unix))]
fn copy_access(previous: &std::fs::Metadata, path: &Path) -> std::io::Result<()> {
    std::fs::set_permissions(path, previous.permissions())
}

/// Returns the entries of `clusters`, `contexts` or `users`.
pub fn entries<'a>(config: &'a Value, list: &str) -> &'a [Value] {
    config[list]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default()
}

/// Whether a list has an entry with this name.
pub fn has_entry(config: &Value, list: &str, name: &str) -> bool {
    entries(config, list)
        .iter()
        .any(|entry| entry["name"] == name)
}

/// Removes an entry. Returns whether it existed.
pub fn remove_entry(config: &mut Value, list: &str, name: &str) -> bool {
    let existed = has_entry(config, list, name);
    if let Some(Value::Array(entries)) = config.get_mut(list) {
        entries.retain(|entry| entry["name"] != name);
    }
    existed
}

/// Returns the fields of a cluster, context or user, which is added if it is missing.
pub fn entry<'a>(
    config: &'a mut Value,
    list: &str,
    name: &str,
) -> Result<&'a mut Map<String, Value>> {
    let field = list.trim_end_matches('s');
    let all = map(config)?.entry(list).or_insert(Value::Null);
    if all.is_null() {
        *all = json!([]);
    }
    let Value::Array(all) = all else {
        return message(format!("invalid kubeconfig: {list} is not a list"));
    };
    let position = all
        .iter()
        .position(|entry| entry["name"] == name)
        .unwrap_or(all.len());
    if position == all.len() {
        let fields = if list == "contexts" {
            json!({"cluster": "", "user": ""})
        } else {
            json!({})
        };
        all.push(json!({"name": name, field: fields}));
    }
    child(map(&mut all[position])?, field)
}

/// Returns a field that is a map, which is added if it is missing.
pub fn child<'a>(
    fields: &'a mut Map<String, Value>,
    name: &str,
) -> Result<&'a mut Map<String, Value>> {
    map(fields.entry(name).or_insert(Value::Null))
}

/// Returns a value as a map. Null becomes an empty one.
pub fn map(value: &mut Value) -> Result<&mut Map<String, Value>> {
    if value.is_null() {
        *value = json!({});
    }
    value
        .as_object_mut()
        .ok_or_else(|| Error::Message("invalid kubeconfig: a field is not a map".to_owned()))
}

// === impl Lock ===

impl Lock {
    fn take(file: &Path) -> std::io::Result<Self> {
        let mut path = file.as_os_str().to_owned();
        path.push(".lock");
        let path = PathBuf::from(path);
        let is_expired = |time: SystemTime| time.elapsed().is_ok_and(|age| age > LOCK_EXPIRY);
        if std::fs::metadata(&path)
            .and_then(|lock| lock.modified())
            .is_ok_and(is_expired)
        {
            // If the file stays, that is reported below.
            let _ = std::fs::remove_file(&path);
        }

        for _ in 0..LOCK_ATTEMPTS {
            match std::fs::File::create_new(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    std::thread::sleep(LOCK_INTERVAL)
                }
                created => return created.map(|_| Self(path)),
            }
        }
        Err(std::io::Error::other(format!(
            "{} exists; remove it if no other command is running",
            path.display()
        )))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If the file stays, the next change reports it.
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn lock_of_a_killed_command_expires() {
        let directory = tempfile::tempdir().unwrap();
        let lock = std::fs::File::create(directory.path().join("config.lock")).unwrap();
        lock.set_modified(SystemTime::now() - LOCK_EXPIRY * 2)
            .unwrap();

        modify(&directory.path().join("config"), |_| Ok(())).unwrap();
    }

    #[test]
    fn mode_link_and_unknown_fields_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let link = directory.path().join("link");
        std::fs::write(&path, "other: 1\nusers:\n- {name: a, user: {unknown: 2}}\n").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let change = |config: &mut Value| {
            entry(config, "users", "a")?.insert("token".to_owned(), json!("t"));
            Ok(())
        };
        modify(&link, change).unwrap();
        assert_eq!(
            read(&path).unwrap(),
            json!({"other": 1, "users": [{"name": "a", "user": {"unknown": 2, "token": "t"}}]})
        );
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o640
        );
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
