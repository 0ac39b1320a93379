//! Version of this binary, and the versions with which it works (ADR 050).
//!
//! The *protocol version* is a number that grows with each release that changes what hosts send to each other or what
//! servers store. Neighbouring protocol versions work together. A peer that sends none has version 0.

use std::sync::LazyLock;

/// Key of the protocol version in gRPC metadata and HTTP headers.
pub const METADATA_KEY: &str = "orlop-protocol";

/// Protocol version and release. They are text in the executable, so that `orlop upgrade` can read them from a file that
/// it cannot run.
static MARKER: &str = concat!("orlop-version-marker:0001:", env!("CARGO_PKG_VERSION"), ";");
/// Length of the part of [`MARKER`] that is the same in all versions.
const PREFIX_BYTES: usize = 21;
/// Maximum length of the rest.
const MAX_VALUE_BYTES: usize = 64;

/// Version of a binary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// Protocol version.
    pub protocol: u32,
    /// Release, such as `0.1.0`.
    pub release: String,
}

/// Error for a peer whose protocol version is more than one apart.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the connecting host has protocol version {peer} and this server has {own}, but only neighbouring versions work together; install the binary of the servers on that host"
)]
pub struct SkewError {
    own: u32,
    peer: u32,
}

/// Returns the marker as it is in the executable. The compiler must neither fold it nor emit parts of it.
fn marker() -> &'static [u8] {
    std::hint::black_box(MARKER).as_bytes()
}

/// Returns the version of this binary.
pub fn own() -> &'static Version {
    static OWN: LazyLock<Version> = LazyLock::new(|| find(marker()).unwrap_or_default());
    &OWN
}

/// Returns the version of the executable with this content, if it has one.
pub fn find(executable: &[u8]) -> Option<Version> {
    let prefix = &marker()[..PREFIX_BYTES];
    let mut rest = executable;
    loop {
        // The standard library searches for one byte quickly even in unoptimised builds.
        let skipped = std::io::BufRead::skip_until(&mut rest, b':')
            .ok()
            .filter(|bytes| *bytes > 0)?;
        let read = &executable[..executable.len() - rest.len()];
        if skipped >= PREFIX_BYTES
            && read.ends_with(prefix)
            && let Some(version) = parse(&rest[..rest.len().min(MAX_VALUE_BYTES)])
        {
            return Some(version);
        }
    }
}

fn parse(value: &[u8]) -> Option<Version> {
    let end = value.iter().position(|byte| *byte == b';')?;
    let (protocol, release) = std::str::from_utf8(&value[..end]).ok()?.split_once(':')?;
    Some(Version {
        protocol: protocol.parse().ok()?,
        release: release.to_owned(),
    })
}

/// Whether two protocol versions work together.
pub fn are_compatible(one: u32, other: u32) -> bool {
    one.abs_diff(other) <= 1
}

/// Checks the protocol version of a host that connects to this server.
///
/// # Errors
/// If it is more than one apart from the version of this binary.
pub fn check_peer(peer: u32) -> Result<(), SkewError> {
    let own = own().protocol;
    if are_compatible(own, peer) {
        Ok(())
    } else {
        Err(SkewError { own, peer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_found_in_an_executable() {
        assert_eq!(own().release, env!("CARGO_PKG_VERSION"));
        let prefix = &marker()[..PREFIX_BYTES];
        let file = [b"a:b", prefix, b"junk\xff", prefix, b"0012:1.2.3;x"].concat();
        assert_eq!(
            find(&file),
            Some(Version {
                protocol: 12,
                release: "1.2.3".to_owned()
            })
        );
        assert_eq!(find(&file[..file.len() - 2]), None);
        assert_eq!(find(b""), None);
    }

    #[test]
    fn only_neighbours_are_accepted() {
        let own = own().protocol;
        assert!(
            [own - 1, own, own + 1]
                .into_iter()
                .all(|peer| check_peer(peer).is_ok())
        );
        assert!(check_peer(own + 2).is_err());
    }
}
