//! Lexical operations on paths in an image. They do not depend on the client's operating system.

/// Returns the absolute path of `path` in `directory`, without `.`, `..` and empty components.
pub fn resolve(directory: &str, path: &str) -> String {
    let directory = if path.starts_with('/') { "" } else { directory };
    dockerfile_core::clean_path(&format!("/{directory}/{path}"))
}

/// Returns the last component of a path. `None` for the root.
pub(crate) fn file_name(path: &str) -> Option<String> {
    resolve("/", path)
        .rsplit('/')
        .next()
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
}
