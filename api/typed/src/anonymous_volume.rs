//! Anonymous volumes of Compose services, which include the `VOLUME` of an image (docs/adr/069-anonymous-volumes.md).

/// Label of the claim with the anonymous volumes of one replica. The value is the name of its workload.
pub const ANONYMOUS_LABEL: &str = "app.orlop.dev/anonymous";
/// Name of that claim's volume in the pod. Each anonymous volume is a `subPath` of it.
pub const ANONYMOUS_VOLUME: &str = "anonymous";

/// Names of directories whose files a program can do without, or that come from its image.
const SCRATCH_DIRECTORIES: [&str; 13] = [
    ".cache",
    ".next",
    ".nuxt",
    ".venv",
    "__pycache__",
    "cache",
    "log",
    "logs",
    "node_modules",
    "run",
    "temp",
    "tmp",
    "vendor",
];

/// Returns whether an absolute path is one for caches, logs, temporary files or dependencies: it ends with such a
/// directory, or is below one in `/` or `/var`.
pub fn is_scratch(path: &str) -> bool {
    let mut names = path
        .strip_prefix("/var/")
        .unwrap_or(path)
        .split('/')
        .filter(|name| !name.is_empty());
    let ends = [names.next(), names.next_back()];
    ends.into_iter()
        .flatten()
        .any(|name| SCRATCH_DIRECTORIES.contains(&name))
}

#[test]
fn only_the_ends_of_a_path_make_it_scratch() {
    for path in [
        "/tmp",
        "/var/log/nginx",
        "/var/cache/a/b",
        "/run/mysqld",
        "/app/node_modules",
    ] {
        assert!(is_scratch(path), "{path}");
    }
    for path in [
        "/data",
        "/var",
        "/var/lib/mysql",
        "/home/run/data",
        "/datalog",
    ] {
        assert!(!is_scratch(path), "{path}");
    }
}
