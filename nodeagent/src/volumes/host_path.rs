//! `hostPath` volumes: a file or directory of the node.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::{VolumeContext, VolumeError, VolumeSource};

impl VolumeSource for HostPathVolumeSource {
    fn set_up<'a>(&'a self, volume: &'a VolumeContext<'a>) -> BoxFuture<'a, Result<(), VolumeError>> {
        async {
            // The volume's own directory records that it is set up. There is nothing to update after that.
            if !volume.dir.exists() {
                check_type(self, &volume.node.config.host_path(Path::new(&self.path)))?;
                fs::create_dir(&volume.dir)?;
            }
            Ok(())
        }
        .boxed()
    }

    fn prepare_mount(&self, path: &Path) -> Result<(), VolumeError> {
        check_type(self, path)?;
        // A path without a type may still be missing. containerd and Docker then create a directory.
        create_dirs(path).map_err(|error| creation_error(path, &error))
    }

    fn host_path(&self, _: &Path) -> PathBuf {
        PathBuf::from(&self.path)
    }

    fn tear_down(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Checks that the path has the requested type, and creates it if the type says so.
fn check_type(source: &HostPathVolumeSource, path: &Path) -> Result<(), VolumeError> {
    let (expected, created) = match source.type_.as_deref().unwrap_or_default() {
        "" => return Ok(()),
        "DirectoryOrCreate" => ("Directory", create_dirs(path)),
        "FileOrCreate" => ("File", create_file(path)),
        other => (other, Ok(())),
    };
    created.map_err(|error| creation_error(path, &error))?;
    let problem = match fs::metadata(path).map(|found| type_name(found.file_type())) {
        Ok(found) if found == expected => return Ok(()),
        Ok(found) => format!("it's a {found}"),
        Err(error) => format!("unable to determine its type: {error}"),
    };
    Err(VolumeError::HostPath(format!("{} is not a {expected}, {problem}", source.path)))
}

fn type_name(found: fs::FileType) -> &'static str {
    let types = [
        (found.is_dir(), "Directory"),
        (found.is_file(), "File"),
        (found.is_socket(), "Socket"),
        (found.is_char_device(), "CharDevice"),
        (found.is_block_device(), "BlockDevice"),
    ];
    types.into_iter().find_map(|(matches, name)| matches.then_some(name)).unwrap_or("FIFO")
}

/// Creates a missing directory and its parents with mode 0755, whatever the umask is.
fn create_dirs(path: &Path) -> io::Result<()> {
    let missing: Vec<_> =
        path.ancestors().take_while(|dir| !dir.exists() && dir.parent().is_some()).collect();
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
    let file = fs::OpenOptions::new().create(true).append(true).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))
}

fn creation_error(path: &Path, error: &io::Error) -> VolumeError {
    io::Error::new(error.kind(), format!("cannot create the hostPath {}: {error}", path.display())).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_paths_are_created_or_refused_by_type() {
        let root = tempfile::tempdir().unwrap();
        let check = |type_: &str, name: &str, expected: &str| {
            let source = HostPathVolumeSource { path: name.into(), type_: Some(type_.into()) };
            let path = root.path().join(name);
            let found = match source.prepare_mount(&path) {
                Ok(()) => format!("mode {:o}", fs::metadata(path).unwrap().permissions().mode()),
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
        check("Socket", "f", "f is not a Socket, unable to determine its type");
    }
}
