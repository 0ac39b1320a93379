//! Finds import cycles between the top-level modules of a crate. Modules in a cycle can only be read, moved and tested
//! together.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::sources::{self, Source};
use crate::syntax::{self, words};

/// Imports between the top-level modules of a crate: which module uses which, and in which file.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let sources = sources::all(&["rs"])?;
    let sources = sources::without_tests(&sources);
    let mut found = Vec::new();
    for root in sources.iter().filter(|source| is_root(&source.path)) {
        let (folder, _) = root.path.rsplit_once("/src/").unwrap_or_default();
        let imports = imports(folder, root, &sources);
        found.extend(
            cycles(&imports)
                .iter()
                .map(|cycle| describe(folder, cycle, &imports)),
        );
    }
    Ok(found)
}

fn is_root(path: &str) -> bool {
    path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs")
}

/// Returns the imports of a crate whose root file is `root`.
fn imports(folder: &str, root: &Source, sources: &[&Source]) -> Imports {
    let root = syntax::code(&root.text);
    let modules: BTreeSet<&str> = syntax::file_modules(&root).collect();
    // Names that the root imports count as uses of their module.
    let mut exports = BTreeMap::new();
    for at in syntax::occurrences(&root, "use") {
        let statement = &root[at..syntax::find_outside_brackets(&root, at, b";")];
        let mut names = words(statement).filter(|word| !matches!(*word, "use" | "self" | "crate"));
        if let Some(module) = names.next().filter(|module| modules.contains(module)) {
            exports.extend(names.map(|name| (name, module)));
        }
    }
    let mut imports = Imports::new();
    let prefix = format!("{folder}/src/");
    for source in sources {
        let Some(path) = source.path.strip_prefix(&prefix) else {
            continue;
        };
        let module = path
            .split('/')
            .next()
            .unwrap_or_default()
            .trim_end_matches(".rs");
        if !modules.contains(module) {
            continue;
        }
        let code = syntax::code(&source.text);
        for name in used_names(&code, path.split('/').count()) {
            let used = modules.get(name).or_else(|| exports.get(name));
            if let Some(used) = used.filter(|used| **used != module) {
                let files = imports.entry(module.to_owned()).or_default();
                files
                    .entry((*used).to_owned())
                    .or_insert_with(|| source.path.clone());
            }
        }
    }
    imports
}

/// Returns the names of the crate's root that a file uses, through `crate::` or `super::`. `depth` is 1 for the file of
/// a top-level module.
fn used_names(code: &str, depth: usize) -> Vec<&str> {
    let inline_modules = syntax::blocks(code, "mod");
    let through_crate =
        syntax::occurrences(code, "crate").filter_map(|at| code[at..].strip_prefix("crate::"));
    let through_super = syntax::occurrences(code, "super").filter_map(|at| {
        let depth = depth
            + inline_modules
                .iter()
                .filter(|body| body.contains(&at))
                .count();
        code[at..].strip_prefix(&"super::".repeat(depth))
    });
    through_crate
        .chain(through_super)
        .flat_map(first_segments)
        .collect()
}

/// Returns the first segment of the path at the start of a text, or that of each path in its braces.
fn first_segments(text: &str) -> Vec<&str> {
    if !text.starts_with('{') {
        return words(text)
            .next()
            .filter(|word| text.starts_with(word))
            .into_iter()
            .collect();
    }
    let mut names = Vec::new();
    let mut at = 0;
    while text[at..].starts_with(['{', ',']) {
        let end = syntax::find_outside_brackets(text, at + 1, b",");
        names.extend(words(&text[at..end]).next());
        at = end;
    }
    names
}

/// Returns the sets of modules that all use each other, directly or through others.
fn cycles(imports: &Imports) -> Vec<BTreeSet<String>> {
    let reachable: BTreeMap<&String, BTreeSet<String>> = imports
        .keys()
        .map(|module| (module, reachable(module, imports)))
        .collect();
    let mut found: Vec<BTreeSet<String>> = Vec::new();
    for (module, reached) in &reachable {
        if !reached.contains(*module) || found.iter().any(|cycle| cycle.contains(*module)) {
            continue;
        }
        let is_mutual = |other: &&String| {
            reachable
                .get(other)
                .is_some_and(|back| back.contains(*module))
        };
        found.push(reached.iter().filter(is_mutual).cloned().collect());
    }
    found
}

fn reachable(from: &str, imports: &Imports) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut waiting = vec![from];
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
        for (used, file) in imports
            .get(module)
            .into_iter()
            .flatten()
            .filter(|(used, _)| cycle.contains(*used))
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
    fn each_way_to_reach_another_module_is_found() {
        let check = |path: &str, text: &str, expected: bool| {
            let source = |path: &str, text: &str| Source {
                path: format!("a/src/{path}"),
                text: text.to_owned(),
            };
            let root = source(
                "lib.rs",
                "#[cfg(test)]\nmod fake;\nmod one;\nmod two;\nuse self::two::Two;\n",
            );
            assert_eq!(
                imports("a", &root, &[&source(path, text)]).contains_key("one"),
                expected,
                "{path}: {text}"
            );
        };
        check("one.rs", "use super::two::Two;", true);
        check("one.rs", "fn f() { super::two::f() }", true);
        check("one.rs", "use super::{other::{a, b}, Two};", true);
        check("one.rs", "#[cfg(test)]\nmod tests;\nuse crate::two;", true);
        check("one.rs", "mod inner { use super::super::two; }", true);
        check("one.rs", "mod inner { use super::two; }", false);
        check("one/part.rs", "use super::super::two;", true);
        check("one/part.rs", "use super::two;", false);
        check("one.rs", "const A: &str = \"crate::two\";", false);
    }

    #[test]
    fn cycle_is_described_with_its_files() {
        let source = |path: &str, text: &str| Source {
            path: format!("a/src/{path}"),
            text: text.to_owned(),
        };
        let sources = [
            source(
                "lib.rs",
                "//! A.\nmod one;\npub mod two;\nmod three;\npub use two::{Two, Other};\n",
            ),
            source("one.rs", "use crate::{three::{x, y}, Two};\n"),
            source(
                "two/part.rs",
                "use crate::one::One;\n// use crate::three;\n",
            ),
            source(
                "three.rs",
                "fn f() {}\n#[cfg(test)]\nmod tests { use crate::one; }\n",
            ),
        ];
        let imports = imports("a", &sources[0], &sources::without_tests(&sources));
        let found = cycles(&imports);
        assert_eq!(
            found,
            [BTreeSet::from(["one".to_owned(), "two".to_owned()])]
        );
        let text = describe("a", &found[0], &imports);
        assert!(
            text.contains("one uses two (a/src/one.rs), two uses one (a/src/two/part.rs)"),
            "{text}"
        );
    }
}
