//! Checks and creates the path of a `hostPath` volume or PersistentVolume.
//!
//! `name` is the path as the user has written it, and `path` is where that is on the host.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

/// Makes sure that the path exists, with the requested type.
pub(crate) fn prepare(name: &str, type_: &str, path: &Path) -> io::Result<()> {
    check_type(name, type_, path)?;
    // A path without a type may still be missing. containerd and Docker then create a directory.
    create_dirs(path).map_err(|error| creation_error(path, &error))
}

/// Checks that the path has its disk and the requested type, and creates it if the type says so.
pub(crate) fn check_type(name: &str, type_: &str, path: &Path) -> io::Result<()> {
    hostfs::data_disks::require_mounted(path)?;

    let expected = match type_ {
        "" => return Ok(()),
        "DirectoryOrCreate" => {
            create_dirs(path).map_err(|error| creation_error(path, &error))?;
            "Directory"
        }
        "FileOrCreate" => {
            create_file(path).map_err(|error| creation_error(path, &error))?;
            "File"
        }
        _ => type_,
    };

    let problem = match fs::metadata(path).map(|metadata| type_name(metadata.file_type())) {
        Ok(actual) if actual == expected => return Ok(()),
        Ok(actual) => format!("it's a {actual}"),
        Err(error) => format!("unable to determine its type: {error}"),
    };
    Err(io::Error::other(format!(
        "hostPath type check failed: {name} is not a {expected}, {problem}"
    )))
}

/// Returns the name that `hostPath.type` uses for a type of file.
fn type_name(file_type: fs::FileType) -> &'static str {
    if file_type.is_dir() {
        "Directory"
    } else if file_type.is_file() {
        "File"
    } else if file_type.is_socket() {
        "Socket"
    } else if file_type.is_char_device() {
        "CharDevice"
    } else if file_type.is_block_device() {
        "BlockDevice"
    } else {
        "FIFO"
    }
}

/// Creates a missing directory and its parents with mode 0755, whatever the umask is.
fn create_dirs(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path
        .ancestors()
        .take_while(|dir| !dir.exists() && dir.parent().is_some())
        .collect();
    for dir in missing.into_iter().rev() {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Creates a missing file with mode 0644. Like the kubelet, it does not create its directory.
fn create_file(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    let file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))
}

fn creation_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(
        error.kind(),
        format!("cannot create the hostPath {}: {error}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_paths_are_created_or_refused_by_type() {
        let root = tempfile::tempdir().unwrap();
        let check = |type_: &str, name: &str, expected: &str| {
            let path = root.path().join(name);
            let found = match prepare(name, type_, &path) {
                Ok(()) => format!(
                    "mode {:o}",
                    fs::metadata(path).unwrap().permissions().mode()
                ),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{type_} {name}: {found}");
        };
        check("", "a/b", "mode 40755");
        check("DirectoryOrCreate", "c/d", "mode 40755");
        check("FileOrCreate", "file", "mode 100644");
        check("", "file", "mode 100644");
        check("FileOrCreate", "e/file", "cannot create the hostPath");
        check("Directory", "file", "file is not a Directory, it's a File");
        check(
            "Socket",
            "f",
            "f is not a Socket, unable to determine its type",
        );
    }
}
