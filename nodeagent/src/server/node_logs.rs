//! `/logs/`: the files in the node's `/var/log`, as plain text.
//!
//! Pods can write there through `hostPath` volumes, so symlinks are not followed, and only regular
//! files are opened.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use rustix::fs::ResolveFlags;
use secure_serving::{TEXT, respond};

use crate::container_file::Located;

/// Maximum number of bytes of a file in a response.
const MAX_BYTES: u64 = 1 << 20;
/// Maximum number of names in a listing.
const MAX_ENTRIES: usize = 4096;

/// Responds with a file or a listing. `path` is the percent-encoded path below `root`.
pub(super) async fn get(root: PathBuf, path: String) -> Response<Full<Bytes>> {
    let content = tokio::task::spawn_blocking(move || read(&root, &path, MAX_BYTES)).await;
    match content.map_err(io::Error::other).flatten() {
        Ok(content) => respond(
            StatusCode::OK,
            TEXT,
            String::from_utf8_lossy(&content).into_owned(),
        ),
        Err(error) if error.raw_os_error() == Some(nix::libc::ELOOP) => respond(
            StatusCode::FORBIDDEN,
            TEXT,
            "symlinks are not followed; request their target\n".into(),
        ),
        Err(error) => {
            let status = match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NOT_FOUND,
                io::ErrorKind::InvalidInput | io::ErrorKind::CrossesDevices => {
                    StatusCode::BAD_REQUEST
                }
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            respond(status, TEXT, format!("cannot read the log: {error}\n"))
        }
    }
}

/// Returns the names in a directory, or the last `limit` bytes of a file.
fn read(root: &Path, path: &str, limit: u64) -> io::Result<Vec<u8>> {
    // Parsing the path as a URL decodes it, and resolves `..`.
    let url = url::Url::parse(&format!("file:///{}", path.trim_start_matches('/')))
        .map_err(|_| io::ErrorKind::InvalidInput)?;
    let decoded = url
        .to_file_path()
        .map_err(|()| io::ErrorKind::InvalidInput)?;
    let relative = Path::new(".").join(decoded.strip_prefix("/").unwrap_or(&decoded));

    // Hide the archive, because it contains the logs of builds with secrets.
    if relative
        .iter()
        .any(|name| name == crate::pod_logs::ARCHIVE_DIR)
    {
        return Err(io::ErrorKind::NotFound.into());
    }

    let located = Located::find(
        root,
        &relative,
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
    )?;
    if located.path().is_dir() {
        return list(&located.path()).map(String::into_bytes);
    }

    let mut file = located.open()?;
    let omitted = file.metadata()?.len().saturating_sub(limit);
    let mut content = Vec::new();
    if omitted > 0 {
        content = format!("[the first {omitted} bytes are omitted]\n").into_bytes();
        file.seek(SeekFrom::Start(omitted))?;
    }
    file.take(limit).read_to_end(&mut content)?;
    Ok(content)
}

fn list(dir: &Path) -> io::Result<String> {
    let mut entries = std::fs::read_dir(dir)?;
    let mut lines = Vec::new();
    for entry in entries.by_ref().take(MAX_ENTRIES) {
        let entry = entry?;
        let suffix = if entry.file_type()?.is_dir() { "/" } else { "" };
        lines.push(format!("{}{suffix}\n", entry.file_name().to_string_lossy()));
    }

    lines.sort_unstable();
    if entries.next().is_some() {
        lines.push("[further names are omitted]\n".to_owned());
    }
    Ok(lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serves_only_what_is_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("log");
        std::fs::create_dir_all(root.join("pods")).unwrap();
        std::fs::write(dir.path().join("secret"), "x").unwrap();
        std::fs::write(root.join("a b"), "12345").unwrap();
        std::os::unix::fs::symlink("../secret", root.join("link")).unwrap();
        let get = |path: &str| {
            read(&root, path, 3)
                .ok()
                .map(|bytes| String::from_utf8(bytes).unwrap())
        };
        assert_eq!(get("").unwrap(), "a b\nlink\npods/\n");
        assert_eq!(
            get("/a%20b").unwrap(),
            "[the first 2 bytes are omitted]\n345"
        );
        for path in [
            "/link",
            "/../secret",
            "/..%2Fsecret",
            "/pods/%2e%2e/%2e%2e/secret",
        ] {
            assert_eq!(get(path), None, "{path}");
        }
    }
}
