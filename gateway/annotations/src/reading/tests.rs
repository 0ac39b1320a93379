//! Tests of the table, and the generator of its documentation.

use super::*;
use crate::families::FAMILIES;
use crate::table::Family;

fn outcome(annotations: &[(&str, &str)]) -> &'static str {
    let reading = read(annotations.iter().copied(), Dialect::Orlop);
    let without_last = read(
        annotations[..annotations.len() - 1].iter().copied(),
        Dialect::Orlop,
    );
    match reading
        .findings
        .iter()
        .map(|finding| finding.consequence)
        .max()
    {
        Some(Consequence::Ignored) => "reported",
        Some(_) => "blocked",
        None if reading.settings == without_last.settings => "harmless",
        None => "obeyed",
    }
}

/// Checks lines of the form `OUTCOME [KEY=VALUE & …] KEY=VALUE`. The outcome is that of the last
/// annotation.
fn check(fixture: &str, prefix: &str) {
    for line in fixture
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (expected, rest) = line.split_once(' ').unwrap();
        let pairs = rest.split(" & ").map(|pair| pair.split_once('=').unwrap());
        let owned: Vec<_> = pairs
            .map(|(key, value)| (format!("{prefix}{key}"), value.replace("\\n", "\n")))
            .collect();
        let annotations: Vec<_> = owned
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        assert_eq!(outcome(&annotations), expected, "{line}");
    }
}

#[test]
fn each_documented_annotation_of_ingress_nginx_has_its_outcome() {
    let fixture = include_str!("../../fixtures/ingress-nginx.txt");
    check(fixture, "nginx.ingress.kubernetes.io/");
    let names = nginx::FAMILY
        .entries
        .iter()
        .flat_map(|entry| entry.names.split_whitespace());
    for name in names.filter(|name| !name.ends_with('*')) {
        assert!(
            fixture.contains(&format!(" {name}=")),
            "{name} has no line in the fixture"
        );
    }
}

#[test]
fn each_obeyed_annotation_of_ingress_nginx_is_compared_with_nginx() {
    let cases = include_str!("../../../../e2e/nginx/cases.py");
    let is_obeyed =
        |entry: &&Entry| matches!(entry.handling, Handling::Obey(_) | Handling::Enforce(_));
    let names = nginx::FAMILY
        .entries
        .iter()
        .filter(is_obeyed)
        .flat_map(|entry| entry.names.split_whitespace());
    let missing: Vec<_> = names
        .filter(|name| !cases.contains(&format!("\"{name}\"")))
        .collect();
    assert!(
        missing.is_empty(),
        "e2e/nginx/cases.py has no case for {missing:?}"
    );
}

#[test]
fn annotations_of_other_controllers_have_their_outcome() {
    check(include_str!("../../fixtures/others.txt"), "");
}

#[test]
fn restrictions_at_a_service_block_ingresses_without_the_class_of_another_controller() {
    for (key, dialect, blocks) in [
        ("konghq.com/plugins", Dialect::Orlop, true),
        ("haproxy.org/allow-list", Dialect::Orlop, true),
        ("cloud.google.com/backend-config", Dialect::Orlop, true),
        ("konghq.com/plugins", Dialect::Traefik, false),
        ("konghq.com/protocol", Dialect::Orlop, false),
        ("tailscale.com/expose", Dialect::Orlop, false),
    ] {
        let findings = read_service([(key, "a")], dialect).findings;
        assert_eq!(
            Vec::from_iter(findings.iter().map(Finding::blocks)),
            Vec::from_iter(blocks.then_some(true)),
            "{key}"
        );
    }
}

#[test]
fn no_name_is_hidden_by_an_earlier_entry_or_family() {
    for family in FAMILIES {
        for prefix in family.prefixes.split_whitespace() {
            let first = FAMILIES
                .iter()
                .find(|family| family.has_prefix(&prefix.replace('*', "a")))
                .unwrap();
            assert_eq!(first.title, family.title, "{prefix}");
        }
        for entry in family.entries {
            for name in entry.names.split_whitespace() {
                assert_eq!(
                    family.entry(&name.replace('*', "a")).unwrap().names,
                    entry.names,
                    "{name}"
                );
            }
        }
    }
}

fn markdown(family: &Family) -> String {
    let code = |words: &str| {
        words
            .split_whitespace()
            .map(|word| format!("`{word}`"))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut text = format!(
        "\n## {}\n\nPrefix: {}\n",
        family.title,
        code(family.prefixes)
    );
    if !family.entries.is_empty() {
        text += "\n| Name | Outcome | Effect or reason |\n|---|---|---|\n";
    }
    for entry in family.entries {
        let outcome = match entry.handling {
            Handling::Obey(_) => "obeyed",
            Handling::Enforce(_) => "enforced",
            Handling::Harmless => "harmless",
            Handling::Report => "reported",
            Handling::Block | Handling::BlockUnless(_) => "**blocks**",
        };
        let mark = if entry.is_skipped_in_foreign_class {
            " ¹"
        } else {
            ""
        };
        text += &format!(
            "| {} | {outcome}{mark} | {} |\n",
            code(entry.names),
            entry.note
        );
    }
    text
}

#[test]
fn reference_has_the_table() {
    const PAGE: &str = "docs/reference/ingress-annotations.md";
    const BEGIN: &str = "<!-- The rest is generated from gateway/annotations. -->\n";
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(PAGE);
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, actual) = page.split_once(BEGIN).unwrap();
    let expected: String = FAMILIES
        .iter()
        .chain([&traefik::SERVICE, &families::others::GKE_SERVICE])
        .map(markdown)
        .collect();
    if actual != expected {
        std::fs::write(&path, format!("{introduction}{BEGIN}{expected}")).unwrap();
        panic!("{PAGE} did not match the code, and was updated: commit it");
    }
}
