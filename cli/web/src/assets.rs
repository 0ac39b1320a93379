//! Files of the page, which are embedded in the binary, and their Content Security Policies.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::{LazyLock, OnceLock};

use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzEncoder;
use http::{HeaderMap, StatusCode, Uri, header};
use include_dir::{Dir, include_dir};
use sha2::{Digest as _, Sha256};

static DIRECTORY: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/assets");

/// Files by their path in `assets`.
static FILES: LazyLock<BTreeMap<&str, Asset>> = LazyLock::new(|| index(&DIRECTORY));

/// Directives of both documents. Trusted Types without any policy forbid turning a string into markup or a script.
const COMMON_POLICY: &str = "default-src 'none'; base-uri 'none'; form-action 'none'; \
                             require-trusted-types-for 'script'; trusted-types 'none'";

/// Text file of the page.
struct Asset {
    content: &'static str,
    /// Compressed content, from the first request on.
    compressed: OnceLock<Option<Vec<u8>>>,
}

/// Returns the text files in a directory and its subdirectories.
fn index(directory: &'static Dir<'static>) -> BTreeMap<&'static str, Asset> {
    let files = directory.files().filter_map(|file| {
        let asset = Asset {
            content: file.contents_utf8()?,
            compressed: OnceLock::new(),
        };
        Some((file.path().to_str()?, asset))
    });
    files.chain(directory.dirs().flat_map(index)).collect()
}

/// Responds with a file.
pub async fn serve(uri: Uri, headers: HeaderMap) -> Response {
    let path = Some(uri.path().trim_start_matches('/'))
        .filter(|path| !path.is_empty())
        .unwrap_or("index.html");
    let Some(asset) = FILES.get(path) else {
        return (StatusCode::NOT_FOUND, "Not found\n").into_response();
    };
    let content = asset.content;
    let media_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let policy = policy(path, content).map(|policy| [(header::CONTENT_SECURITY_POLICY, policy)]);
    let encodings = headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let compressed = asset
        .compressed
        .get_or_init(|| gzip(&without_comments(path, content)))
        .as_deref();
    let compressed = if encodings.contains("gzip") {
        compressed
    } else {
        None
    };
    let encoding = compressed.map(|_| [(header::CONTENT_ENCODING, "gzip")]);
    (
        [(header::CONTENT_TYPE, media_type)],
        policy,
        encoding,
        compressed.unwrap_or(content.as_bytes()),
    )
        .into_response()
}

/// Returns the policy of a document; `None` for other files.
fn policy(path: &str, content: &str) -> Option<String> {
    let directives = match path {
        "index.html" => {
            let (import_map, _) = content
                .split_once(r#"<script type="importmap">"#)?
                .1
                .split_once("</script>")?;
            // A parser of HTML removes carriage returns, which a checkout on Windows adds.
            let hash = STANDARD.encode(Sha256::digest(import_map.replace('\r', "")));
            format!(
                "script-src 'self' 'sha256-{hash}'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                 frame-src 'self'; frame-ancestors 'none'"
            )
        }
        // xterm.js needs inline styles, so it has a document of its own, which cannot connect anywhere.
        "terminal.html" => {
            "script-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'self'".to_owned()
        }
        _ => return None,
    };
    Some(format!("{COMMON_POLICY}; {directives}"))
}

/// Empties the lines of the page's own scripts that are only a comment. Line numbers stay, and so do the licence notices
/// of other projects.
fn without_comments(path: &str, content: &str) -> String {
    if !path.ends_with(".js") || path.starts_with("vendor/") {
        return content.to_owned();
    }
    let is_comment = |line: &str| {
        line.starts_with("// ")
            || line.starts_with("/** ") && line.find("*/") == Some(line.len() - 2)
    };
    content
        .lines()
        .flat_map(|line| [if is_comment(line.trim()) { "" } else { line }, "\n"])
        .collect()
}

fn gzip(content: &str) -> Option<Vec<u8>> {
    let mut compressed = Vec::new();
    GzEncoder::new(content.as_bytes(), Compression::best())
        .read_to_end(&mut compressed)
        .ok()?;
    Some(compressed)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn count_files(directory: &Path) -> usize {
        let paths = directory
            .read_dir()
            .expect("a directory")
            .map(|entry| entry.expect("an entry").path());
        paths
            .map(|path| if path.is_dir() { count_files(&path) } else { 1 })
            .sum()
    }

    #[test]
    fn each_document_forbids_foreign_scripts_and_markup_from_strings() {
        for (path, asset) in FILES.iter().filter(|(path, _)| path.ends_with("html")) {
            let policy = policy(path, asset.content).expect("a policy");
            let directives: Vec<&str> = policy.split("; ").collect();
            for wanted in [
                "default-src 'none'",
                "require-trusted-types-for 'script'",
                "trusted-types 'none'",
            ] {
                assert!(directives.contains(&wanted), "{path}: {policy}");
            }

            let scripts = directives
                .iter()
                .find_map(|it| it.strip_prefix("script-src "))
                .expect("script-src");
            assert!(
                scripts
                    .split(' ')
                    .all(|it| it == "'self'" || it.starts_with("'sha256-")),
                "{path}: {scripts}"
            );
        }
    }

    #[test]
    fn each_file_is_served() {
        assert_eq!(
            count_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("assets")),
            FILES.len()
        );
    }

    #[test]
    fn the_page_has_at_most_120_kb_without_the_terminal() {
        let loaded = FILES
            .iter()
            .filter(|(path, _)| !path.contains("xterm") && !path.ends_with(".txt"));
        let bytes: usize = loaded
            .map(|(_, asset)| gzip(asset.content).expect("compression").len())
            .sum();
        assert!(bytes <= 120_000, "{bytes} bytes");
    }

    #[test]
    fn only_whole_lines_of_comments_are_left_out() {
        let script = "// A.\n  /** B. */\n/** C. */ f(); /* D */\ng(\"http://e\"); // F\n";
        assert_eq!(
            without_comments("a.js", script),
            script.replace("// A.", "").replace("  /** B. */", "")
        );
        assert_eq!(without_comments("vendor/a.js", script), script);
    }

    #[test]
    fn files_of_other_projects_are_unchanged() {
        let notice = include_str!("../assets/vendor/NOTICE.txt");
        for (path, asset) in FILES.iter().filter(|(_, asset)| asset.content != notice) {
            let Some(name) = path.strip_prefix("vendor/") else {
                continue;
            };
            let line = format!("{}  {name}", hex::encode(Sha256::digest(asset.content)));
            assert!(notice.contains(&line), "NOTICE.txt lacks: {line}");
        }
    }
}
