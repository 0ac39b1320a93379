//! Makes the release packages for each architecture: a tar archive, a Debian package and an OCI image.
//!
//! The same commit and the same compiler give the same files: entries are sorted, belong to root, and have the time of
//! the commit.

mod deb;
mod elf;
mod files;
mod image;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use sha2::{Digest, Sha256};

use self::elf::Elf;
use self::files::{Entry, gzip, tar};
use crate::sources;

/// Version of the packages: that of the workspace.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Processor architecture of a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Architecture {
    /// Name in Debian, OCI and Go.
    name: &'static str,
    /// Target of the Rust compiler.
    target: &'static str,
    /// C compiler for this architecture, also the prefix of its Debian package (`gcc-…`).
    gnu: &'static str,
}

const ARCHITECTURES: [Architecture; 2] = [
    Architecture { name: "amd64", target: "x86_64-unknown-linux-gnu", gnu: "x86_64-linux-gnu" },
    Architecture { name: "arm64", target: "aarch64-unknown-linux-gnu", gnu: "aarch64-linux-gnu" },
];

/// What all packages of one architecture contain.
struct Release {
    architecture: Architecture,
    /// The `orlop` executable.
    binary: Vec<u8>,
    elf: Elf,
    /// Modification time of all files, in seconds since 1970.
    time: u64,
}

/// Builds `orlop` and packs it into `target/packages`, or the directory after `--out`.
pub fn run(arguments: &[String]) -> Result<Vec<String>> {
    let architectures = selected(crate::sim::option::<String>(arguments, "--arch")?.as_deref())?;
    let profile = crate::sim::option(arguments, "--profile")?.unwrap_or_else(|| "dist".to_owned());
    let binary: Option<PathBuf> = crate::sim::option(arguments, "--binary")?;
    let out =
        crate::sim::option(arguments, "--out")?.unwrap_or_else(|| sources::root().join("target/packages"));
    if binary.is_some() && architectures.len() > 1 {
        bail!("--binary needs a single --arch");
    }
    // Find missing tools before the long build of the first architecture.
    for architecture in architectures.iter().filter(|_| binary.is_none()) {
        check_cross_compiler(*architecture)?;
    }
    fs::create_dir_all(&out).with_context(|| format!("creating {}", out.display()))?;
    let time = commit_time()?;
    let mut sums = String::new();
    for architecture in architectures {
        let path = match &binary {
            Some(path) => path.clone(),
            None => build(architecture, &profile)?,
        };
        let binary = fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        let elf = Elf::read(&path)?;
        for (name, content) in packages(&Release { architecture, binary, elf, time })? {
            let path = out.join(&name);
            fs::write(&path, &content).with_context(|| format!("writing {}", path.display()))?;
            println!("{}", path.strip_prefix(std::env::current_dir()?).unwrap_or(&path).display());
            sums.push_str(&format!("{}  {name}\n", hex::encode(Sha256::digest(&content))));
        }
    }
    fs::write(out.join("SHA256SUMS"), sums).context("writing SHA256SUMS")?;
    Ok(Vec::new())
}

/// Returns the architectures of `--arch`. The default is that of this host.
fn selected(name: Option<&str>) -> Result<Vec<Architecture>> {
    let found = ARCHITECTURES.into_iter().filter(|architecture| match name {
        None => architecture.is_host(),
        Some(name) => name == "all" || name == architecture.name,
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        bail!("no packages for the architecture {}", name.unwrap_or(std::env::consts::ARCH));
    }
    Ok(found)
}

// === impl Architecture ===

impl Architecture {
    fn is_host(self) -> bool {
        self.target.starts_with(std::env::consts::ARCH)
    }

    /// Returns the command that compiles C code for this architecture.
    fn c_compiler(self) -> String {
        if self.is_host() { "cc".to_owned() } else { format!("{}-gcc", self.gnu) }
    }
}

/// Checks that Rust and C code can be compiled for an architecture other than that of this host.
fn check_cross_compiler(architecture: Architecture) -> Result<()> {
    if architecture.is_host() {
        return Ok(());
    }
    let Architecture { name, target, gnu } = architecture;
    let libraries = Command::new("rustc").args(["--print", "target-libdir", "--target", target]).output();
    let libraries = libraries.context("running rustc")?;
    if !Path::new(String::from_utf8_lossy(&libraries.stdout).trim()).is_dir() {
        bail!("cannot build for {name}: run `rustup target add {target}` first");
    }
    let compiler = architecture.c_compiler();
    if Command::new(&compiler).arg("--version").output().is_err() {
        bail!("cannot build for {name}: {compiler} is missing (Debian package: gcc-{gnu})");
    }
    Ok(())
}

/// Builds the executable and returns its path.
fn build(architecture: Architecture, profile: &str) -> Result<PathBuf> {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    command.current_dir(sources::root());
    command.args(["build", "--locked", "--package", "orlop", "--features", "jemalloc", "--profile", profile]);
    let mut target =
        std::env::var_os("CARGO_TARGET_DIR").map_or(sources::root().join("target"), PathBuf::from);
    if !architecture.is_host() {
        command.args(["--target", architecture.target]);
        let variable = architecture.target.to_uppercase().replace('-', "_");
        command.env(format!("CARGO_TARGET_{variable}_LINKER"), architecture.c_compiler());
        target.push(architecture.target);
    }
    if architecture.name == "arm64" {
        // Kernels for arm64 have pages of 4, 16 or 64 KiB. jemalloc needs the largest.
        command.env("JEMALLOC_SYS_WITH_LG_PAGE", "16");
    }
    let status = command.status().context("running cargo")?;
    if !status.success() {
        bail!("cargo build failed");
    }
    // The directory of the profile `dev` is called `debug`.
    Ok(target.join(if profile == "dev" { "debug" } else { profile }).join("orlop"))
}

/// Returns the time of the commit, or `SOURCE_DATE_EPOCH` if it is set.
fn commit_time() -> Result<u64> {
    if let Ok(time) = std::env::var("SOURCE_DATE_EPOCH") {
        return time.parse().context("SOURCE_DATE_EPOCH is not a number of seconds");
    }
    let mut command = Command::new("git");
    let output = command.args(["log", "-1", "--format=%ct"]).current_dir(sources::root()).output();
    let output = output.context("running git")?;
    String::from_utf8_lossy(&output.stdout)
        .trim()
        .parse()
        .context("the time of the commit is unknown; set SOURCE_DATE_EPOCH")
}

/// Returns the names and contents of the packages.
fn packages(release: &Release) -> Result<Vec<(String, Vec<u8>)>> {
    let architecture = release.architecture.name;
    let name = format!("orlop-{VERSION}-linux-{architecture}");
    Ok(vec![
        (format!("{name}.tar.gz"), gzip(&tar(&archive_entries(release, &name)?, release.time)?)?),
        (format!("orlop_{VERSION}_{architecture}.deb"), deb::package(release)?),
        (format!("{name}-image.tar"), image::archive(release)?),
    ])
}

/// Returns the content of the tar archive: the executable, the systemd units and the examples.
fn archive_entries(release: &Release, folder: &str) -> Result<Vec<Entry>> {
    let root = sources::root();
    let mut entries = vec![Entry::file(format!("{folder}/orlop"), 0o755, release.binary.clone())];
    for name in ["CHANGELOG.md", "LICENSE"] {
        entries.push(Entry::copy(&root.join(name), format!("{folder}/{name}"))?);
    }
    for part in ["examples", "systemd"] {
        entries.extend(Entry::copy_folder(&root.join("deploy").join(part), &format!("{folder}/{part}"))?);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests;
