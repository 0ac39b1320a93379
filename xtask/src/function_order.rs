//! Checks that `orlop/function-order.ld` names only libraries that exist.
//!
//! The linker ignores a pattern that matches nothing. So after a crate is renamed, its functions
//! would silently lose their place, and idle nodes would need more memory (ADR 086).

use std::collections::BTreeSet;

use crate::{dependency_rules, sources};

/// Libraries that come with the compiler, which cargo does not list.
const STANDARD_LIBRARIES: &[&str] = &[
    "addr2line",
    "alloc",
    "compiler_builtins",
    "core",
    "gimli",
    "rustc_demangle",
    "std",
    "std_detect",
];

#[test]
fn linker_script_names_existing_libraries() {
    let script = std::fs::read_to_string(sources::root().join("orlop/function-order.ld")).unwrap();
    let mut unknown = BTreeSet::new();
    for line in script.lines() {
        // For example `*/libstore_core-*.rlib:*(`.
        if let Some(pattern) = line.strip_prefix("*/lib") {
            let (library, _) = pattern.split_once('-').unwrap();
            unknown.insert(library);
        }
    }
    assert!(
        unknown.contains("std"),
        "the format of the script has changed"
    );

    unknown.retain(|library| !STANDARD_LIBRARIES.contains(library));
    for package in dependency_rules::metadata().unwrap().packages {
        for target in &package.targets {
            unknown.remove(target.name.as_str());
        }
    }
    assert!(
        unknown.is_empty(),
        "no such libraries: {unknown:?}; run e2e/bench/function-order/record"
    );
}
