//! Finds import cycles between the top-level modules of a crate. Modules in a cycle can only be read, moved and tested
//! together.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::sources::{self, Source, code_lines};

/// Cycles that still exist, as (crate folder, modules). Remove an entry when its cycle is gone, and add none.
const KNOWN: &[(&str, &[&str])] = &[
    (
        "api",
        &[
            "admission_policy",
            "cel",
            "crd",
            "defaults",
            "kind",
            "kinds",
            "printers",
            "quota",
            "registry",
            "schema",
            "strategy",
            "validation",
            "webhook_client",
        ],
    ),
    ("e2e/sim", &["api_server", "cluster", "server", "watch_hub"]),
    ("kubectl", &["apply", "delete"]),
    ("kubectl", &["describe", "pod_lookup", "rollout"]),
    ("scheduler/core", &["cache", "equivalence", "plugins", "pod", "score"]),
];

/// Imports between the top-level modules of a crate: which module uses which, and in which file.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let sources = sources::all(&["rs"])?;
    let mut found = Vec::new();
    for root in sources.iter().filter(|source| is_root(&source.path)) {
        let (folder, _) = root.path.rsplit_once("/src/").unwrap_or_default();
        let imports = imports(folder, root, &sources);
        for cycle in cycles(&imports) {
            let is_known = |(known, modules): &&(&str, &[&str])| {
                *known == folder && cycle.iter().all(|module| modules.contains(&module.as_str()))
            };
            if !KNOWN.iter().any(|known| is_known(&known)) {
                found.push(describe(folder, &cycle, &imports));
            }
        }
    }
    Ok(found)
}

fn is_root(path: &str) -> bool {
    path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs")
}

/// Returns the imports of a crate whose root file is `root`.
fn imports(folder: &str, root: &Source, sources: &[Source]) -> Imports {
    let text: String = code_lines(root).map(|(_, line)| format!("{line}\n")).collect();
    let modules: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.trim_end().strip_suffix(';')?.rsplit_once("mod ").map(|(_, name)| name))
        .collect();
    // Names that the root exports again count as uses of their module.
    let mut exports = BTreeMap::new();
    for statement in text.split("pub use ").skip(1) {
        let statement = statement.split(';').next().unwrap_or_default();
        let (module, names) = statement.split_once("::").unwrap_or((statement, ""));
        if modules.contains(module) {
            exports.extend(words(names).map(|name| (name.to_owned(), module.to_owned())));
        }
    }
    let mut imports = Imports::new();
    let prefix = format!("{folder}/src/");
    for source in sources {
        let Some(path) = source.path.strip_prefix(&prefix) else { continue };
        let module = path.split('/').next().unwrap_or_default().trim_end_matches(".rs");
        if !modules.contains(module) || path.ends_with("tests.rs") {
            continue;
        }
        let text: String = code_lines(source).map(|(_, line)| format!("{line}\n")).collect();
        for name in used_names(&text) {
            let used = modules.get(name).copied().or_else(|| exports.get(name).map(String::as_str));
            if let Some(used) = used.filter(|used| *used != module) {
                let files = imports.entry(module.to_owned()).or_default();
                files.entry(used.to_owned()).or_insert_with(|| source.path.clone());
            }
        }
    }
    imports
}

/// Returns the names after `crate::`, including those in braces.
fn used_names(text: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for rest in text.split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            names.extend(words(rest).next());
            continue;
        };
        let (mut depth, mut start) = (0, 0);
        for (at, letter) in list.char_indices() {
            match letter {
                '{' => depth += 1,
                '}' if depth > 0 => depth -= 1,
                ',' | '}' if depth == 0 => {
                    names.extend(words(&list[start..at]).next());
                    start = at + 1;
                    if letter == '}' {
                        break;
                    }
                }
                _ => {}
            }
        }
    }
    names
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Returns the sets of modules that all use each other, directly or through others.
fn cycles(imports: &Imports) -> Vec<BTreeSet<String>> {
    let reachable: BTreeMap<&String, BTreeSet<String>> =
        imports.keys().map(|module| (module, reachable(module, imports))).collect();
    let mut found: Vec<BTreeSet<String>> = Vec::new();
    for (module, reached) in &reachable {
        if !reached.contains(*module) || found.iter().any(|cycle| cycle.contains(*module)) {
            continue;
        }
        let is_mutual = |other: &&String| reachable.get(other).is_some_and(|back| back.contains(*module));
        found.push(reached.iter().filter(is_mutual).cloned().collect());
    }
    found
}

fn reachable(from: &str, imports: &Imports) -> BTreeSet<String> {
    let (mut reached, mut waiting) = (BTreeSet::new(), vec![from]);
    while let Some(module) = waiting.pop() {
        for used in imports.get(module).into_iter().flat_map(BTreeMap::keys) {
            if reached.insert(used.clone()) {
                waiting.push(used);
            }
        }
    }
    reached
}

/// Names the imports of a cycle, each with a file.
fn describe(folder: &str, cycle: &BTreeSet<String>, imports: &Imports) -> String {
    let mut uses = Vec::new();
    for module in cycle {
        for (used, file) in
            imports.get(module).into_iter().flatten().filter(|(used, _)| cycle.contains(*used))
        {
            uses.push(format!("{module} uses {used} ({file})"));
        }
    }
    format!(
        "{folder}: import cycle between top-level modules: {}; move what they share into a module that uses neither",
        uses.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_modules_have_no_import_cycles() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn cycle_is_described_with_its_files() {
        let source = |path: &str, text: &str| Source { path: format!("a/src/{path}"), text: text.to_owned() };
        let sources = [
            source("lib.rs", "//! A.\nmod one;\npub mod two;\nmod three;\npub use two::{Two, Other};\n"),
            source("one.rs", "use crate::{three::{x, y}, Two};\n"),
            source("two/part.rs", "use crate::one::One;\n// use crate::three;\n"),
            source("three.rs", "fn f() {}\n#[cfg(test)]\nmod tests { use crate::one; }\n"),
        ];
        let imports = imports("a", &sources[0], &sources);
        let found = cycles(&imports);
        assert_eq!(found, [BTreeSet::from(["one".to_owned(), "two".to_owned()])]);
        let text = describe("a", &found[0], &imports);
        assert!(text.contains("one uses two (a/src/one.rs), two uses one (a/src/two/part.rs)"), "{text}");
    }
}
