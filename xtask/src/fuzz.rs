//! Runs the fuzz targets of `e2e/fuzz` with libFuzzer, and adds inputs that increase the coverage to the corpus.

mod corpus;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

use self::corpus::{Corpus, SUFFIX};
use crate::sim::option;
use crate::sources;

/// Package that cargo-fuzz builds, relative to the workspace.
const FUZZ_DIR: &str = "e2e/fuzz/libfuzzer";
/// Corpus, relative to the workspace, with an archive for each target.
const CORPUS: &str = "e2e/fuzz/corpus";
/// Maximum length of an input. Longer ones do not find more bugs.
const MAX_LENGTH: u32 = 4096;

/// `fuzz [--minutes M] [--only NAME]`: runs each target for M minutes, then minimizes its corpus. With 0 minutes, it
/// only minimizes the corpus. Returns the targets that failed. Needs `cargo install cargo-fuzz` and a C++ compiler.
///
/// `fuzz --only NAME --add PATH` only adds a file, or the files of a folder, to the corpus of a target.
pub fn run(arguments: &[String]) -> Result<Vec<String>> {
    let minutes: u64 = option(arguments, "--minutes")?.unwrap_or(10);
    let only: Option<String> = option(arguments, "--only")?;
    let root = sources::root();
    let archive = |name: &str| root.join(CORPUS).join(format!("{name}{SUFFIX}"));
    if let Some(inputs) = option::<String>(arguments, "--add")? {
        let name = only.context("--add needs --only with the name of a target")?;
        if !root
            .join(format!("{FUZZ_DIR}/fuzz_targets/{name}.rs"))
            .exists()
        {
            bail!("unknown target");
        }
        let archive = archive(&name);
        let mut corpus = if archive.exists() {
            Corpus::read(&archive)?
        } else {
            Corpus::default()
        };
        corpus.add(Path::new(&inputs))?;
        return corpus.write(&archive).map(|()| Vec::new());
    }
    let mut names: Vec<String> = Vec::new();
    for entry in std::fs::read_dir(root.join(CORPUS)).context("listing the targets")? {
        let file = entry.context("listing the targets")?.file_name();
        names.extend(
            file.to_string_lossy()
                .strip_suffix(SUFFIX)
                .map(str::to_owned),
        );
    }
    names.sort();
    names.retain(|name| only.as_ref().is_none_or(|only| only == name));
    if names.is_empty() {
        bail!("unknown target");
    }
    let mut failed = Vec::new();
    for name in names {
        let found = root.join("target/fuzz").join(&name);
        let corpus = found.with_extension("corpus");
        Corpus::read(&archive(&name))?.extract(&corpus)?;
        std::fs::create_dir_all(&found).with_context(|| format!("creating {}", found.display()))?;
        let length = format!("-max_len={MAX_LENGTH}");
        let time = format!("-max_total_time={}", minutes * 60);
        if minutes > 0 && !fuzz(&root, &name, &[&found, &corpus], &[&time, &length])? {
            failed.push(format!(
                "{name}: found a bug; the input is in {FUZZ_DIR}/artifacts/{name}"
            ));
        }
        match minimize(&root, &name, &corpus, &found, &length)? {
            Some(minimized) => minimized.write(&archive(&name))?,
            None => failed.push(format!("{name}: cannot minimize the corpus")),
        }
    }
    Ok(failed)
}

/// Returns the smallest set of inputs that has the same coverage as the corpus and the new inputs together, or `None` if
/// libFuzzer fails. Coverage does not include how often code runs.
fn minimize(
    root: &Path,
    name: &str,
    corpus: &Path,
    found: &Path,
    length: &str,
) -> Result<Option<Corpus>> {
    let mut minimized = Corpus::default();
    let folder = found.with_extension("chosen");
    minimized.extract(&folder)?;
    let flags = ["-set_cover_merge=1", "-use_counters=0", length];
    if !fuzz(root, name, &[&folder, corpus, found], &flags)? {
        return Ok(None);
    }
    minimized.add(&folder)?;
    Ok(Some(minimized))
}

fn fuzz(root: &Path, name: &str, folders: &[&Path], flags: &[&str]) -> Result<bool> {
    let mut command = Command::new("cargo");
    command
        .current_dir(root)
        // cargo-fuzz needs unstable compiler flags for its instrumentation.
        .env("RUSTC_BOOTSTRAP", "1")
        .args([
            "fuzz",
            "run",
            "--fuzz-dir",
            FUZZ_DIR,
            "--sanitizer",
            "none",
            "--debug-assertions",
            name,
        ])
        .args(folders)
        .arg("--")
        .args(flags);
    let status = command
        .status()
        .context("running cargo fuzz; `cargo install cargo-fuzz` installs it")?;
    Ok(status.success())
}
