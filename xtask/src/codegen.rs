//! Generates the type table of `api::schema` from the Go modules of a Kubernetes release.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

mod go_structs;
mod openapi;
mod table;

/// Writes `api/schemas.txt` and `api/schemas-docs.zlib`. The argument is a Kubernetes version. Needs Go.
pub fn run(arguments: &[String]) -> anyhow::Result<()> {
    let Some(release) = arguments
        .first()
        .and_then(|version| version.strip_prefix("v1."))
    else {
        bail!("usage: cargo xtask codegen KUBERNETES_VERSION, such as v1.37.3");
    };
    let definitions = openapi::definitions(&module_directory(&format!(
        "k8s.io/kubernetes@v1.{release}"
    ))?)?;
    let mut structs = go_structs::GoStructs::default();
    for module in [
        "api",
        "apimachinery",
        "apiextensions-apiserver",
        "kube-aggregator",
    ] {
        let directory = module_directory(&format!("k8s.io/{module}@v0.{release}"))?;
        structs.read_module(module, &directory, definitions.keys())?;
    }
    let (table, docs) = table::write(&definitions, &structs)?;
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(docs.as_bytes())?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("no workspace root")?;
    for (file, bytes) in [
        ("api/schemas.txt", table.into_bytes()),
        ("api/schemas-docs.zlib", encoder.finish()?),
    ] {
        std::fs::write(root.join(file), bytes).with_context(|| format!("cannot write {file}"))?;
    }
    Ok(())
}

/// Returns the directory of a module in Go's cache, and downloads the module if necessary.
fn module_directory(module: &str) -> anyhow::Result<PathBuf> {
    let output = Command::new("go")
        .args(["mod", "download", "-json", module])
        .output();
    let output = output.context("cannot run go; install it from https://go.dev/dl")?;
    let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    ensure!(
        output.status.success(),
        "cannot download {module}: {}",
        result["Error"]
    );
    Ok(result["Dir"]
        .as_str()
        .context("go mod download printed no directory")?
        .into())
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Reads the files of a directory whose names match.
fn read_matching(directory: &Path, matches: fn(&str) -> bool) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    for entry in directory
        .read_dir()
        .with_context(|| format!("cannot list {}", directory.display()))?
    {
        let entry = entry?;
        if matches(&entry.file_name().to_string_lossy()) {
            texts.push(read(&entry.path())?);
        }
    }
    Ok(texts)
}
