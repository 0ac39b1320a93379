//! Loads the projects in `fixtures/`, mutations of them, and projects that are built to exhaust the
//! loader.
//!
//! A case starts with `=== title`, and an optional line `$ VARIABLE=value --flag value service`.
//! Each file starts with `--- path`, in the directory `/shop`. After `>>>` come the error, or the
//! warnings and the values. These values, and whether there is an error, match
//! `docker compose config --format json` 5.5.

#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use compose_model::{Diagnostic, MAX_FILE_SIZE, Options, Project, find_files, load, project_name};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Value, json};

const FIXTURES: [&str; 4] = [
    include_str!("fixtures/variables.txt"),
    include_str!("fixtures/merging.txt"),
    include_str!("fixtures/syntax.txt"),
    include_str!("fixtures/errors.txt"),
];

/// Texts that a mutation inserts.
const WORDS: &[&str] = &[
    "$",
    "${",
    "}",
    "{",
    "[",
    "]",
    ":",
    ": ",
    ",",
    "-",
    "\"",
    "'",
    "\\",
    "\n",
    " ",
    "é",
    "=",
    "/",
    "~",
    "0",
    "-1",
    "1e999",
    "null",
    "&a ",
    "*a",
    "<<: ",
    "!reset ",
    "!override ",
    "\n---\n",
    "\u{85}",
    "\u{7f}",
];

struct Case {
    title: &'static str,
    options: Options,
    files: BTreeMap<PathBuf, String>,
    expected: &'static str,
}

fn shop() -> Options {
    Options {
        current_directory: "/shop".into(),
        ..Options::default()
    }
}

fn cases() -> Vec<Case> {
    let case = |text: &'static str| {
        let (input, expected) = text.split_once("\n>>>\n").unwrap();
        let mut sections = input.split("\n--- ");
        let head = sections.next().unwrap();
        let (title, arguments) = head.split_once("\n$ ").unwrap_or((head, ""));
        let mut options = shop();
        let mut words = arguments.split_whitespace();
        while let Some(word) = words.next() {
            match (word, word.split_once('=')) {
                ("--env-file", _) => options.env_files.extend(words.next().map(PathBuf::from)),
                ("--profile", _) => options.profiles.extend(words.next().map(String::from)),
                (_, Some((name, value))) => {
                    _ = options.environment.insert(name.into(), value.into())
                }
                _ => options.services.push(word.into()),
            }
        }
        let files = sections.map(|file| file.split_once('\n').unwrap());
        let files = files
            .map(|(path, text)| (Path::new("/shop").join(path), format!("{text}\n")))
            .collect();
        Case {
            title,
            options,
            files,
            expected,
        }
    };
    FIXTURES
        .iter()
        .flat_map(|text| text[4..].split("\n=== "))
        .map(case)
        .collect()
}

fn load_text(text: &str) -> Result<Project, Diagnostic> {
    load(
        &shop(),
        &BTreeMap::from([("/shop/compose.yaml".into(), text.to_owned())]),
    )
}

/// Returns the warnings and the values of a project, except for those that every project has.
fn describe(project: &Project) -> String {
    let mut lines = Vec::from_iter(
        project
            .warnings
            .iter()
            .map(|warning| format!("warning: {warning}\n")),
    );
    lines.extend((project.name != "shop").then(|| format!("name: {}\n", project.name)));
    let printed: Value = serde_json::from_str(&project.to_json()).unwrap();
    let entries =
        |value: &Value| BTreeMap::from_iter(value.as_object().cloned().unwrap_or_default());
    for (name, service) in entries(&printed["services"]) {
        let keys = entries(&service)
            .into_iter()
            .filter(|(_, value)| !value.is_null() && *value != json!({"default": null}));
        lines.extend(keys.map(|(key, value)| format!("{name}.{key}: {value}\n")));
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        let named = entries(&printed[section])
            .into_iter()
            .filter(|(name, _)| name != "default");
        lines.extend(named.map(|(name, value)| format!("{section}.{name}: {value}\n")));
    }
    lines.concat()
}

#[test]
fn projects_load_as_in_docker() {
    for Case {
        title,
        options,
        files,
        expected,
    } in cases()
    {
        let found = load(&options, &files).map_or_else(
            |error| format!("error: {error}\n"),
            |project| describe(&project),
        );
        assert_eq!(found, expected, "{title}");
    }
}

#[test]
fn the_printed_yaml_is_the_same_project() {
    for Case {
        title,
        mut options,
        mut files,
        ..
    } in cases()
    {
        let Ok(project) = load(&options, &files) else {
            continue;
        };
        files.insert("/shop/printed.yaml".into(), project.to_yaml());
        (options.files, options.profiles) = (vec!["printed.yaml".into()], vec!["*".into()]);
        assert_eq!(
            load(&options, &files).map(|printed| printed.to_json()),
            Ok(project.to_json()),
            "{title}"
        );
    }
}

#[test]
fn fields_have_what_the_json_does_not_show() {
    let text = "services:
  web:
    image: web
    volumes: [./data:/a, /srv:/b]
    ports:
      - 80
      - 81
    secrets: [{source: token, mode: 0440}]
    healthcheck: {interval: 1m}
    depends_on: {debug: {condition: service_started, required: false}}
    x-orlop: {port: 80}
  debug: {image: debug, profiles: [debug]}
secrets:
  token: {environment: TOKEN}
";
    let files = BTreeMap::from([
        ("/shop/compose.yaml".into(), text.into()),
        ("/shop/.env".into(), "\u{feff}TOKEN=a\r\n".into()),
    ]);
    let project = load(&shop(), &files).unwrap();
    let web = &project.services["web"];
    assert_eq!(
        Vec::from_iter(
            web.volumes
                .iter()
                .map(|mount| mount.relative_source.clone())
        ),
        [Some("./data".into()), None]
    );
    assert_eq!(
        web.source
            .find(&["ports", "1", "mode"])
            .unwrap()
            .location
            .to_string(),
        "compose.yaml:7"
    );
    assert_eq!(
        (
            web.secrets[0].mode,
            project.secrets["token"].content.as_deref()
        ),
        (Some(0o440), Some("a"))
    );
    assert_eq!(
        web.healthcheck.as_ref().unwrap().interval,
        Some(Duration::from_secs(60))
    );
    assert!(web.depends_on.is_empty() && project.disabled_services.contains("debug"));
    assert_eq!(
        web.source.get("x-orlop").unwrap().to_json(),
        json!({"port": 80})
    );
}

#[test]
fn files_and_name_are_found_from_a_subdirectory_without_a_valid_project() {
    let files = BTreeMap::from([(
        "/My Shop/compose.yml".into(),
        "services: {web: {image: '${A:?}'}}".to_owned(),
    )]);
    let options = Options {
        current_directory: "/My Shop/src".into(),
        ..Options::default()
    };
    assert_eq!(
        find_files(&options, &files),
        Ok(vec!["/My Shop/compose.yml".into()])
    );
    assert_eq!(project_name(&options, &files).as_deref(), Ok("myshop"));
    assert!(
        project_name(
            &Options {
                project_name: Some("Shop".into()),
                ..options
            },
            &files
        )
        .is_err()
    );
    assert_eq!(find_files(&shop(), &files), Ok(Vec::new()));
    assert!(
        load(&shop(), &files)
            .unwrap_err()
            .message
            .starts_with("no compose.yaml in /shop")
    );
}

#[test]
fn memory_and_depth_are_limited() {
    let repeated = |first: &str, line: fn(usize, usize) -> String| {
        first.to_owned() + &String::from_iter((1..100).map(|index| line(index, index - 1)))
    };
    let large = format!("x-0: &a0 {}\n", "x".repeat(1 << 16));
    let chain = "services:\n  s0: {image: a}\n";
    for (text, message) in [
        (
            repeated(&large, |new, old| {
                format!("x-{new}: &a{new} [*a{old}, *a{old}]\n")
            }),
            "128 MiB",
        ),
        (
            repeated("x-0: &a0 a\n", |new, old| {
                format!("x-{new}: &a{new} [*a{old}]\n")
            }),
            "nested",
        ),
        (
            repeated(chain, |new, old| format!("  s{new}: {{extends: s{old}}}\n")),
            "chain",
        ),
        (
            format!("x-a: {}{}", "[".repeat(200), "]".repeat(200)),
            "nested",
        ),
        (
            format!("x-a: {}{}", "${A:-".repeat(200), "}".repeat(200)),
            "nested",
        ),
        ("#".repeat(MAX_FILE_SIZE + 1), "4 MiB"),
    ] {
        let error = load_text(&text).unwrap_err();
        assert!(error.message.contains(message), "{error}");
    }
    let variables = repeated("A0=aaaaaaaa\n", |new, old| {
        format!("A{new}=$A{old}$A{old}\n")
    });
    let error =
        find_files(&shop(), &BTreeMap::from([("/shop/.env".into(), variables)])).unwrap_err();
    assert!(error.message.contains("128 MiB"), "{error}");
}

proptest! {
    #[test]
    fn mutated_projects_load_or_have_an_error_with_a_file(
        case in any::<Index>(),
        edits in prop::collection::vec((any::<Index>(), any::<Index>(), 0..6_usize, select(WORDS)), 1..4),
    ) {
        let mut cases = cases();
        let Case { options, mut files, .. } = cases.swap_remove(case.index(cases.len()));
        for (file, position, removed, word) in edits {
            let file = file.index(files.len());
            let text = files.values_mut().nth(file).unwrap();
            let start = text.floor_char_boundary(position.index(text.len() + 1));
            text.replace_range(start..text.floor_char_boundary(start + removed), word);
        }
        match load(&options, &files) {
            Ok(project) => prop_assert!(!project.to_json().is_empty() && !project.to_yaml().is_empty()),
            // Only what the options or `COMPOSE_FILE` name has no place in a file.
            Err(error) if error.location.file.is_empty() => {
                let starts = ["cannot read", "no compose.yaml", "the project has"];
                prop_assert!(starts.iter().any(|start| error.message.starts_with(start)), "{error}");
            }
            Err(_) => {}
        }
    }
}
