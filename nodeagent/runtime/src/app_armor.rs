//! Loads the AppArmor profile of containers into the kernel.
//!
//! The host's profiles attach to unconfined programs by their paths, also inside a container. A
//! container with its own profile keeps that profile in every program. The shim enters it.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

/// Name of the profile. It has a version, so that running containers keep their rules.
pub const PROFILE_NAME: &str = "orlop-default-v1";

/// The kernel's list of profiles, with lines such as `NAME (enforce)`.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// Directories in which distributions install `apparmor_parser`.
const PARSER_DIRS: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/bin"];
/// Feature set for which the profile is written. Parsers before version 3 have no such file.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";

/// Reason why containers get no profile on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// The kernel lacks AppArmor, or was booted without it.
    #[error("the kernel does not use AppArmor")]
    Disabled,
    /// The policy belongs to an outer host.
    #[error("the node is itself confined or in a container, and cannot load profiles")]
    Nested,
    /// The program that compiles profiles is missing.
    #[error("apparmor_parser is not installed")]
    NoParser,
}

/// Error of loading the profile.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}; repair the package apparmor on the node")]
    Parser(String),
}

/// Returns the path of `apparmor_parser`.
///
/// # Errors
/// If this host cannot give containers a profile.
pub fn find_parser() -> Result<PathBuf, Unavailable> {
    // These files are missing or unreadable without AppArmor.
    let has_text = |path: &str, expected: &str| {
        fs::read_to_string(path).is_ok_and(|text| text.trim() == expected)
    };
    if !has_text("/sys/module/apparmor/parameters/enabled", "Y") {
        return Err(Unavailable::Disabled);
    }
    if !has_text("/proc/self/attr/apparmor/current", "unconfined")
        || !Path::new(LOADED_PROFILES).exists()
        || has_text("/sys/kernel/security/apparmor/.ns_stacked", "yes")
        || Path::new("/run/systemd/container").exists()
    {
        return Err(Unavailable::Nested);
    }

    PARSER_DIRS
        .iter()
        .map(|dir| Path::new(dir).join("apparmor_parser"))
        .find(|parser| parser.exists())
        .ok_or(Unavailable::NoParser)
}

/// Loads the profile unless the kernel has it, and returns its name. Returns `None` if AppArmor is
/// [`Unavailable`]. The result is not cached, because tools of the host can unload the profile.
///
/// # Errors
/// If the profiles cannot be listed, or the parser fails.
pub(crate) fn ensure_loaded() -> Result<Option<String>, LoadError> {
    // After a boot, all containers start at once, and one run of the parser is enough.
    static LOADING: Mutex<()> = Mutex::new(());

    let parser = match find_parser() {
        Ok(parser) => parser,
        Err(reason) => {
            tracing::debug!(%reason, "the container gets no AppArmor profile");
            return Ok(None);
        }
    };

    let _guard = LOADING.lock();
    let is_loaded = fs::read_to_string(LOADED_PROFILES)?
        .lines()
        .any(|line| line.split(' ').next() == Some(PROFILE_NAME));
    if !is_loaded {
        load(&parser)?;
    }
    Ok(Some(PROFILE_NAME.to_owned()))
}

fn load(parser: &Path) -> Result<(), LoadError> {
    let mut source = include_str!("app_armor.profile").replace("PROFILE_NAME", PROFILE_NAME);
    if Path::new(ABI_FILE).exists() {
        // Otherwise a newer parser could deny kinds of access that the profile does not name.
        source.insert_str(0, "abi <abi/3.0>,\n");
    }

    // The profile is smaller than the buffer of a pipe.
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(source.as_bytes())?;
    drop(writer);

    let output = Command::new(parser)
        .args(["--replace", "--skip-cache"])
        .stdin(reader)
        .stdout(Stdio::null())
        .output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(LoadError::Parser(format!(
            "apparmor_parser failed with {}: {}",
            output.status,
            message.trim()
        )));
    }
    Ok(())
}
