//! Checks that the top-level folders form the layers that `docs/architecture.md` draws.
//!
//! A crate may depend on crates in its own top-level folder, and on crates in the folders of lower
//! layers. So there can be no cycle between folders. The diagram is the only list of the layers,
//! which keeps it correct.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, Metadata};

use crate::sources;

/// Page whose first code block is the diagram.
const PAGE: &str = "docs/architecture.md";

/// Crates that the tests of every layer may use. They depend on no crate of the product.
const TEST_SUPPORT: &[&str] = &["preconditions", "workspace-hack"];

/// Returns all violations, one line each.
pub fn check(metadata: &Metadata) -> Result<Vec<String>> {
    let page = std::fs::read_to_string(sources::root().join(PAGE))
        .with_context(|| format!("cannot read {PAGE}"))?;
    violations(metadata, &parse_diagram(&page)?)
}

/// Returns the height of each folder in the diagram. A folder is a word that ends with a slash, and
/// the folders of one line form a layer.
fn parse_diagram(page: &str) -> Result<BTreeMap<&str, usize>> {
    let diagram = page
        .split("```")
        .nth(1)
        .with_context(|| format!("{PAGE} has no diagram"))?;

    let mut heights = BTreeMap::new();
    for (height, line) in diagram.lines().rev().enumerate() {
        for word in line.split_whitespace() {
            if let Some(folder) = word.strip_suffix('/') {
                heights.insert(folder, height);
            }
        }
    }
    Ok(heights)
}

fn violations(metadata: &Metadata, heights: &BTreeMap<&str, usize>) -> Result<Vec<String>> {
    let mut folders = BTreeMap::new();
    for package in metadata.workspace_packages() {
        let path = sources::package_folder(metadata, package)?;
        let (folder, _) = path.split_once('/').context("a package has no folder")?;
        folders.insert(package.name.as_str(), folder.to_owned());
    }

    let mut violations = Vec::new();
    for package in metadata.workspace_packages() {
        let folder = folders[package.name.as_str()].as_str();
        let Some(height) = heights.get(folder) else {
            violations.push(format!("add {folder}/ to the diagram in {PAGE}"));
            continue;
        };

        for dependency in &package.dependencies {
            let name = dependency.name.as_str();
            let Some(used_folder) = folders.get(name) else {
                continue;
            };
            if dependency.kind == DependencyKind::Development && TEST_SUPPORT.contains(&name) {
                continue;
            }

            let used_height = heights.get(used_folder.as_str());
            let is_lower = used_height.is_some_and(|used_height| used_height < height);
            if used_folder != folder && !is_lower {
                violations.push(format!(
                    "{}: must not depend on {name}, because {used_folder}/ is not below \
                     {folder}/ in {PAGE}; move what both need to a lower layer",
                    package.name
                ));
            }
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dependency_rules;

    #[test]
    fn only_lower_layers_may_be_used() {
        let metadata = dependency_rules::metadata().unwrap();
        let report = |diagram: &str| {
            let heights = parse_diagram(diagram).unwrap();
            violations(&metadata, &heights).unwrap().join("\n")
        };

        let upwards = "api/ is not below scheduler/";
        assert!(!report("```\nscheduler/\napi/\n```").contains(upwards));
        assert!(report("```\napi/\nscheduler/\n```").contains(upwards));
        assert!(report("```\napi/ scheduler/\n```").contains(upwards));
        assert!(report("```\napi/\n```").contains("add scheduler/ to the diagram"));
    }
}
