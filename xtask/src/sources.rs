//! Finds the project's own source files.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cargo_metadata::{Metadata, Package};

use crate::syntax;

/// Source file.
pub struct Source {
    /// Path relative to the workspace, separated by `/`.
    pub path: String,
    /// Content.
    pub text: String,
}

/// Root folder of the workspace.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .map(Path::to_owned)
        .unwrap_or_default()
}

/// Folder in which cargo builds.
pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or(root().join("target"), |folder| root().join(folder))
}

/// Returns the folder of a package in the workspace, with a slash at the end.
pub fn package_folder(metadata: &Metadata, package: &Package) -> Result<String> {
    let folder = package
        .manifest_path
        .parent()
        .and_then(|it| it.strip_prefix(&metadata.workspace_root).ok());
    let folder = folder.with_context(|| format!("{} is outside of the workspace", package.name))?;
    Ok(format!("{folder}/"))
}

/// Returns all files of the workspace with one of `extensions`, sorted by path.
pub fn all(extensions: &[&str]) -> Result<Vec<Source>> {
    let root = root();
    let mut found = Vec::new();
    collect(&root, &root, extensions, &mut found)?;
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn collect(root: &Path, folder: &Path, extensions: &[&str], found: &mut Vec<Source>) -> Result<()> {
    for entry in
        std::fs::read_dir(folder).with_context(|| format!("reading {}", folder.display()))?
    {
        let path = entry?.path();
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        if path.is_dir() {
            if !name.starts_with('.') && name != "target" {
                collect(root, &path, extensions, found)?;
            }
        } else if path
            .extension()
            .is_some_and(|ext| extensions.iter().any(|wanted| ext == *wanted))
        {
            let text = std::fs::read_to_string(&path)
                .with_context(|| format!("reading {}", path.display()))?;
            let path = path
                .strip_prefix(root)
                .unwrap_or(&path)
                .to_string_lossy()
                .replace('\\', "/");
            found.push(Source { path, text });
        }
    }
    Ok(())
}

/// Returns the lines of a file without comments and without the items for tests. Line numbers start at 1.
pub fn code_lines(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let tests = syntax::test_items(&syntax::without_literals(&source.text));
    let mut end = 0;
    source
        .text
        .split_inclusive('\n')
        .zip(1..)
        .filter_map(move |(line, number)| {
            let start = end;
            end += line.len();
            let is_test = tests
                .iter()
                .any(|item| item.start < end && start < item.end);
            (!is_test && !line.trim_start().starts_with("//")).then(|| (number, line.trim_end()))
        })
}

/// Returns the files that are not only for tests: not in a folder `tests`, and not in a module with `#[cfg(test)]`.
pub fn without_tests(sources: &[Source]) -> Vec<&Source> {
    let mut modules = Vec::new();
    for source in sources {
        let own = source.path.trim_end_matches(".rs");
        let folder = own
            .strip_suffix("/lib")
            .or_else(|| own.strip_suffix("/main"))
            .unwrap_or(own);
        let code = syntax::without_literals(&source.text);
        for item in syntax::test_items(&code) {
            modules
                .extend(syntax::file_modules(&code[item]).map(|name| format!("{folder}/{name}")));
        }
    }
    let is_test = |path: &str| {
        let mut rests = modules
            .iter()
            .filter_map(|module| path.strip_prefix(module.as_str()));
        path.contains("/tests/") || rests.any(|rest| rest == ".rs" || rest.starts_with('/'))
    };
    sources
        .iter()
        .filter(|source| !is_test(&source.path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_and_modules_for_tests_are_left_out() {
        let source = |path: &str, text: &str| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        };
        let sources = [
            source(
                "a/src/lib.rs",
                "#[cfg(test)]\nmod fake;\n// Comment.\nmod faker;\n",
            ),
            source("a/src/fake.rs", ""),
            source("a/src/fake/part.rs", ""),
            source("a/src/faker.rs", ""),
            source("a/tests/all.rs", ""),
        ];
        assert_eq!(
            code_lines(&sources[0]).collect::<Vec<_>>(),
            [(4, "mod faker;")]
        );
        let paths: Vec<&str> = without_tests(&sources)
            .iter()
            .map(|source| source.path.as_str())
            .collect();
        assert_eq!(paths, ["a/src/lib.rs", "a/src/faker.rs"]);
    }
}
