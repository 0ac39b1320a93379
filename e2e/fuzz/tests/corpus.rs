//! Runs the corpus of each fuzz target, and some mutations of it. The mutations are the same in each run.

#![allow(clippy::expect_used, clippy::panic, reason = "tests")]

use std::fs::File;
use std::io::Read as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Number of mutated inputs for each target.
const MUTATIONS: usize = 2000;
/// Maximum length of an input. Longer ones do not find more bugs.
const MAX_LENGTH: usize = 4096;

/// Texts that a mutation inserts.
const WORDS: &[&str] = &[
    "{",
    "}",
    "[",
    "]",
    ":",
    ",",
    "\"",
    "null",
    "true",
    "-1",
    "1e999",
    "9223372036854775808",
    "\\u0000",
    "\\ud800",
    "é",
    "$patch",
    "delete",
    "$retainKeys",
    "metadata",
    "name",
    "spec",
    "op",
    "path",
    "/-",
    "~1",
    "&a",
    "*a",
    "<<",
    "|\n",
    "---\n",
    " in (",
    "!=",
    "self",
    "oldSelf",
    ".all(x, ",
    "size(",
    "k8s\0",
    "\n---\n",
];

/// Returns the inputs in the archive of a target, with their names.
fn corpus(name: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{name}.tar.gz"));
    let file =
        File::open(&path).unwrap_or_else(|error| panic!("cannot open {}: {error}", path.display()));
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    let inputs = archive.entries().expect("archive").map(|entry| {
        let mut entry = entry.expect("entry of the archive");
        let mut input = Vec::new();
        entry.read_to_end(&mut input).expect("content of the entry");
        (entry.path().expect("name of the entry").into_owned(), input)
    });
    inputs.collect()
}

fn mutate(input: &mut Vec<u8>, others: &[(PathBuf, Vec<u8>)], rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..5) {
        let at = rng.random_range(0..=input.len());
        match rng.random_range(0..6) {
            0 if at < input.len() => input[at] = rng.random(),
            1 if at < input.len() => input[at] ^= 1 << rng.random_range(0..8),
            2 => drop(input.drain(at..(at + rng.random_range(0..16)).min(input.len()))),
            3 => drop(input.splice(at..at, WORDS[rng.random_range(0..WORDS.len())].bytes())),
            4 => {
                let other = &others[rng.random_range(0..others.len())].1;
                let from = rng.random_range(0..=other.len());
                input.truncate(at);
                input.extend(&other[from..]);
            }
            _ => {
                let piece: Vec<u8> =
                    input[at..(at + rng.random_range(0..64)).min(input.len())].to_vec();
                drop(input.splice(at..at, piece));
            }
        }
        input.truncate(MAX_LENGTH);
    }
}

fn check_target(name: &str) {
    let inputs = corpus(name);
    assert!(!inputs.is_empty(), "corpus/{name}.tar.gz is empty");
    for (path, input) in &inputs {
        let run = catch_unwind(AssertUnwindSafe(|| fuzz::run(name, input)));
        assert!(
            run.is_ok(),
            "{} in corpus/{name}.tar.gz fails",
            path.display()
        );
    }
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..MUTATIONS {
        let mut input = inputs[rng.random_range(0..inputs.len())].1.clone();
        mutate(&mut input, &inputs, &mut rng);
        let run = catch_unwind(AssertUnwindSafe(|| fuzz::run(name, &input)));
        assert!(run.is_ok(), "{name} fails for \"{}\"", input.escape_ascii());
    }
}

macro_rules! targets {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            check_target(stringify!($name));
        })*

        #[test]
        fn every_target_has_a_test() {
            let tested = [$(stringify!($name)),*];
            assert_eq!(fuzz::TARGETS.iter().map(|target| target.name).collect::<Vec<_>>(), tested);
        }
    };
}

targets! {
    decode patch apply selector cel protobuf spdy request route proxy_header annotations
    dockerfile compose dhcp
}
