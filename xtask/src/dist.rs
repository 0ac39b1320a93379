//! Makes the release packages. For Linux: a tar archive, a Debian package and an OCI image. For macOS and Windows: a tar
//! archive with the client.
//!
//! The same commit and the same compiler give the same files: entries are sorted, belong to root, and have the time of
//! the commit.

mod deb;
mod elf;
mod files;
mod image;
mod platform;
pub mod release;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use self::elf::Elf;
use self::files::{Entry, gzip, tar};
use self::platform::{Platform, System};
use crate::sim::option;
use crate::sources;

/// Version of the packages: that of the workspace.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What all packages of one platform contain.
struct Build {
    platform: Platform,
    /// The `orlop` executable.
    binary: Vec<u8>,
    /// Modification time of all files, in seconds since 1970.
    time: u64,
}

/// Builds `orlop` and packs it into `target/packages`, or the directory after `--out`.
pub fn run(arguments: &[String]) -> Result<Vec<String>> {
    run_at(arguments, commit_time()?)
}

/// Like [`run`]. `time` is the modification time of the packed files, in seconds since 1970.
fn run_at(arguments: &[String], time: u64) -> Result<Vec<String>> {
    let architecture: Option<String> = option(arguments, "--arch")?;
    let client: Option<String> = option(arguments, "--client")?;
    let platforms = platform::select(architecture.as_deref(), client.as_deref())?;
    let profile = option(arguments, "--profile")?.unwrap_or_else(|| "dist".to_owned());
    let binary: Option<PathBuf> = option(arguments, "--binary")?;
    let out = output_folder(arguments)?;
    if binary.is_some() && platforms.len() > 1 {
        bail!("--binary needs a single --arch");
    }
    // Find missing tools before the long build of the first platform.
    for platform in platforms.iter().filter(|_| binary.is_none()) {
        platform.check_compilers()?;
    }
    fs::create_dir_all(&out).with_context(|| format!("creating {}", out.display()))?;
    for platform in platforms {
        let path = match &binary {
            Some(path) => path.clone(),
            None => platform.build(&profile)?,
        };
        let binary = fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        let contents = packages(
            &Build {
                platform,
                binary,
                time,
            },
            &path,
        )?;
        for (name, content) in package_names(platform).iter().zip(contents) {
            let path = out.join(name);
            write(&path, &content)?;
            println!(
                "{}",
                path.strip_prefix(std::env::current_dir()?)
                    .unwrap_or(&path)
                    .display()
            );
        }
    }
    release::write_checksums(&out)?;
    Ok(Vec::new())
}

fn output_folder(arguments: &[String]) -> Result<PathBuf> {
    Ok(option(arguments, "--out")?.unwrap_or_else(|| sources::root().join("target/packages")))
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    fs::write(path, content).with_context(|| format!("writing {}", path.display()))
}

/// Returns the time of the commit, or `SOURCE_DATE_EPOCH` if it is set.
fn commit_time() -> Result<u64> {
    if let Ok(time) = std::env::var("SOURCE_DATE_EPOCH") {
        return time
            .parse()
            .context("SOURCE_DATE_EPOCH is not a number of seconds");
    }
    let mut command = Command::new("git");
    let output = command
        .args(["log", "-1", "--format=%ct"])
        .current_dir(sources::root())
        .output();
    let output = output.context("running git")?;
    String::from_utf8_lossy(&output.stdout)
        .trim()
        .parse()
        .context("the time of the commit is unknown; set SOURCE_DATE_EPOCH")
}

/// Returns the name of the tar archive without its extension, which is also that of the folder in it.
fn archive_name(platform: Platform) -> String {
    format!("orlop-{VERSION}-{}", platform.name())
}

/// Returns the file names of the packages of a platform.
fn package_names(platform: Platform) -> Vec<String> {
    let name = archive_name(platform);
    let mut names = vec![format!("{name}.tar.gz")];
    if platform.system == System::Linux {
        names.extend([
            format!("orlop_{VERSION}_{}.deb", platform.architecture),
            format!("{name}-image.tar"),
        ]);
    }
    names
}

/// Returns the contents of the packages, in the order of [`package_names`]. `executable` is the file of `build.binary`.
fn packages(build: &Build, executable: &Path) -> Result<Vec<Vec<u8>>> {
    let mut contents = vec![gzip(&tar(&archive_entries(build)?, build.time)?)?];
    if build.platform.system == System::Linux {
        let elf = Elf::read(executable)?;
        contents.extend([deb::package(build, &elf)?, image::archive(build, &elf)?]);
    }
    Ok(contents)
}

/// Returns the content of the tar archive: the executable, and for Linux the systemd units and the examples.
fn archive_entries(build: &Build) -> Result<Vec<Entry>> {
    let root = sources::root();
    let folder = archive_name(build.platform);
    let executable = format!("{folder}/{}", build.platform.executable());
    let mut entries = vec![Entry::file(executable, 0o755, build.binary.clone())];
    for name in ["CHANGELOG.md", "LICENSE"] {
        entries.push(Entry::copy(&root.join(name), format!("{folder}/{name}"))?);
    }
    if build.platform.system == System::Linux {
        for part in ["examples", "systemd"] {
            entries.extend(Entry::copy_folder(
                &root.join("deploy").join(part),
                &format!("{folder}/{part}"),
            )?);
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod install_tests;
#[cfg(test)]
mod tests;
