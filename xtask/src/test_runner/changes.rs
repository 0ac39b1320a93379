//! Selects the packages whose tests a change can affect, for `cargo xtask test --changed`.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{DependencyKind, Metadata};

use crate::dependency_rules;
use crate::sources::{self, Source};

/// Files and folders that configure the build of all packages.
const BUILD_SETTINGS: &[&str] = &["Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo/"];
/// Package whose tests check all files of the workspace.
const CHECKS_ALL_FILES: &str = "xtask";
/// Package with the end-to-end tests. They start the binary, which Cargo does not know as a dependency.
const END_TO_END: &str = "e2e";
/// Package of the binary.
const BINARY: &str = "orlop";

/// Package of the workspace.
struct Package {
    name: String,
    /// Path in the workspace, with a slash at the end.
    folder: String,
    /// Names of the packages that its library needs.
    dependencies: Vec<String>,
    /// Names of the packages that only its tests need.
    dev_dependencies: Vec<String>,
}

/// Returns the names of the packages to test after the changes since the common ancestor with the revision `base`.
/// Uncommitted and untracked files count as changes.
pub fn affected_packages(base: &str) -> Result<BTreeSet<String>> {
    let ancestor = git(&["merge-base", "HEAD", base])?;
    let tracked = git(&["diff", "--name-only", "--no-renames", "-z", ancestor.trim()])?;
    let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files: Vec<&str> = tracked
        .split_terminator('\0')
        .chain(untracked.split_terminator('\0'))
        .collect();

    let packages = packages(&dependency_rules::metadata()?)?;
    Ok(affected(&packages, &sources::all(&["rs"])?, &files))
}

fn git(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("git");
    let output = command
        .current_dir(sources::root())
        .args(arguments)
        .output()
        .context("cannot start git")?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "git {}: {}",
        arguments.join(" "),
        message.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn packages(metadata: &Metadata) -> Result<Vec<Package>> {
    let convert = |package: &cargo_metadata::Package| {
        let names = |for_tests: bool| {
            let all = package.dependencies.iter();
            let selected = all.filter(|it| (it.kind == DependencyKind::Development) == for_tests);
            selected.map(|it| it.name.clone()).collect()
        };
        Ok(Package {
            name: package.name.to_string(),
            folder: sources::package_folder(metadata, package)?,
            dependencies: names(false),
            dev_dependencies: names(true),
        })
    };
    metadata
        .workspace_packages()
        .into_iter()
        .map(convert)
        .collect()
}

fn affected(packages: &[Package], sources: &[Source], files: &[&str]) -> BTreeSet<String> {
    if files.iter().any(|file| {
        BUILD_SETTINGS
            .iter()
            .any(|setting| file.starts_with(setting))
    }) {
        return packages
            .iter()
            .map(|package| package.name.clone())
            .collect();
    }

    // A file belongs to the innermost package around it. Data, such as a manifest in deploy/, also belongs to its readers.
    let owner = |file: &str| {
        let around = packages
            .iter()
            .filter(|package| file.starts_with(&package.folder));
        around
            .max_by_key(|package| package.folder.len())
            .map(|package| &package.name)
    };
    let data: Vec<&str> = files
        .iter()
        .copied()
        .filter(|file| !file.ends_with(".rs"))
        .collect();
    let readers = sources
        .iter()
        .filter(|source| data.iter().any(|file| mentions(source, file)));
    let changed_files = files
        .iter()
        .copied()
        .chain(readers.map(|source| source.path.as_str()));
    let mut changed: BTreeSet<&String> = changed_files.filter_map(owner).collect();

    // A library changes with each of its dependencies.
    while let Some(dependent) = packages.iter().find(|package| {
        !changed.contains(&package.name)
            && package
                .dependencies
                .iter()
                .any(|name| changed.contains(name))
    }) {
        changed.insert(&dependent.name);
    }

    let is_affected = |package: &&Package| {
        changed.contains(&package.name)
            || package
                .dev_dependencies
                .iter()
                .any(|name| changed.contains(name))
            || (package.name == END_TO_END && changed.iter().any(|name| *name == BINARY))
            || (package.name == CHECKS_ALL_FILES && !files.is_empty())
    };
    packages
        .iter()
        .filter(is_affected)
        .map(|package| package.name.clone())
        .collect()
}

/// Whether a string in the source ends with the path of the file, or with that of a folder around it.
fn mentions(source: &Source, file: &str) -> bool {
    let folders = file.match_indices('/').map(|(end, _)| &file[..end]);
    folders.chain([file]).any(|path| {
        // A folder at the top has a name such as "deploy", which many strings are that are not paths.
        let is_plain_word = !path.contains(['/', '.']);
        let start = if is_plain_word { "../" } else { "" };
        source.text.contains(&format!("{start}{path}\""))
            || source.text.contains(&format!("{start}{path}/\""))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[&str], expected: &[&str]) {
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let package = |name: &str, folder: &str, dependencies, dev_dependencies| Package {
            name: name.to_owned(),
            folder: folder.to_owned(),
            dependencies: names(dependencies),
            dev_dependencies: names(dev_dependencies),
        };
        let packages = [
            package("orlop", "orlop/", &["proxy"], &[]),
            package("proxy", "proxy/", &["proxy-core"], &["fixtures"]),
            package("proxy-core", "proxy/core/", &[], &[]),
            package("fixtures", "fixtures/", &[], &[]),
            package("e2e", "e2e/", &[], &[]),
            package("xtask", "xtask/", &[], &[]),
        ];
        let text =
            r#"run("docs"); include_str!("../../docs/start.md"); root.join("deploy/examples")"#;
        let sources = [Source {
            path: "e2e/tests/demo.rs".to_owned(),
            text: text.to_owned(),
        }];
        assert_eq!(
            Vec::from_iter(affected(&packages, &sources, files)),
            expected
        );
    }

    #[test]
    fn change_affects_dependents_and_the_end_to_end_tests() {
        check(&[], &[]);
        check(
            &["proxy/core/src/lib.rs"],
            &["e2e", "orlop", "proxy", "proxy-core", "xtask"],
        );
        check(&["proxy/src/lib.rs"], &["e2e", "orlop", "proxy", "xtask"]);
    }

    #[test]
    fn dev_dependency_affects_only_its_direct_users() {
        check(&["fixtures/src/lib.rs"], &["fixtures", "proxy", "xtask"]);
    }

    #[test]
    fn data_affects_its_readers() {
        check(&["docs/start.md"], &["e2e", "xtask"]);
        check(&["deploy/examples/web.yaml"], &["e2e", "xtask"]);
        check(&["docs/other.md"], &["xtask"]);
    }

    #[test]
    fn build_settings_affect_all_packages() {
        check(
            &["Cargo.lock"],
            &["e2e", "fixtures", "orlop", "proxy", "proxy-core", "xtask"],
        );
    }
}
