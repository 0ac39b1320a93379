//! Finds dependencies whose name does not occur in the sources of their package.

use anyhow::{Context, Result};
use cargo_metadata::Metadata;

use crate::dependency_rules;
use crate::sources::{self, Source};
use crate::test_targets::WORKSPACE_HACK;

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let metadata = dependency_rules::metadata()?;
    let sources = sources::all(&["rs"])?;
    let packages = metadata.workspace_packages().into_iter();
    let folders: Vec<String> = packages
        .map(|it| sources::package_folder(&metadata, it))
        .collect::<Result<_>>()?;
    violations(&metadata, &folders, &sources)
}

fn violations(metadata: &Metadata, folders: &[String], sources: &[Source]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for (package, folder) in metadata.workspace_packages().into_iter().zip(folders) {
        if package.name == WORKSPACE_HACK {
            continue;
        }

        // The folder of a package can contain other packages.
        let nested: Vec<_> = folders
            .iter()
            .filter(|other| *other != folder && other.starts_with(folder.as_str()))
            .collect();
        let own: Vec<&Source> = sources
            .iter()
            .filter(|source| source.path.starts_with(folder.as_str()))
            .filter(|source| {
                !nested
                    .iter()
                    .any(|other| source.path.starts_with(other.as_str()))
            })
            .collect();
        let code = with_included_modules(&own)?;

        for dependency in package
            .dependencies
            .iter()
            .filter(|it| it.name != WORKSPACE_HACK)
        {
            let name = dependency
                .rename
                .as_ref()
                .unwrap_or(&dependency.name)
                .replace('-', "_");
            if !contains_word(&code, &name) {
                found.push(format!(
                    "{folder}Cargo.toml: {} is not used",
                    dependency.name
                ));
            }
        }
    }
    Ok(found)
}

/// Returns the text of the files, and of the modules that they include with the attribute `path`.
fn with_included_modules(files: &[&Source]) -> Result<String> {
    let mut code = String::new();
    for file in files {
        code.push_str(&file.text);
        for line in file.text.lines() {
            if let Some(rest) = line.strip_prefix("#[path = \"") {
                let relative = rest.trim_end_matches("\"]");
                let path = sources::root().join(&file.path).with_file_name(relative);
                code += &std::fs::read_to_string(&path)
                    .with_context(|| format!("cannot read {}", path.display()))?;
            }
        }
    }
    Ok(code)
}

/// Whether a text contains a name that is not part of a longer one.
fn contains_word(text: &str, word: &str) -> bool {
    let is_part = |letter: char| letter.is_alphanumeric() || letter == '_';
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_dependencies_are_used() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn names_are_whole_words() {
        assert!(contains_word("use rand::Rng;", "rand"));
        assert!(!contains_word(
            "use rand_chacha::ChaCha8Rng; // brand",
            "rand"
        ));
    }
}
