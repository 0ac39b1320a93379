//! The operating system and the processor that an image is for.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::json::nullable;

/// Architecture of this host, with the name that images use.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "x86_64") {
    "amd64"
} else if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    std::env::consts::ARCH
};

/// Operating system and processor, with the names that images use: `linux/arm/v7`. The default is `linux/amd64`.
///
/// An image configuration has the same fields. The cache keys of builds cover the JSON of this type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `linux`.
    #[serde(default, deserialize_with = "nullable")]
    pub os: String,
    /// `amd64`, `arm64`, ….
    #[serde(default, deserialize_with = "nullable")]
    pub architecture: String,
    /// Version of the architecture. Empty for its baseline.
    #[serde(default, deserialize_with = "nullable")]
    pub variant: String,
}

/// Text that is not a [`Platform`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid platform {0:?}: expected OS/ARCHITECTURE[/VARIANT], such as linux/amd64")]
pub struct InvalidPlatform(String);

// === impl Platform ===

impl Platform {
    /// Returns the platform of Linux on an architecture, as Kubernetes or Rust names it.
    pub fn linux(architecture: &str) -> Self {
        Self::normalized("linux", architecture, "")
    }

    /// Returns the platform of Linux on this host's architecture.
    pub fn host() -> Self {
        Self::linux(ARCHITECTURE)
    }

    fn normalized(os: &str, architecture: &str, variant: &str) -> Self {
        let (architecture, variant) = match (architecture, variant) {
            ("amd64" | "x86_64" | "x86-64", "" | "v1") => ("amd64", ""),
            ("x86_64" | "x86-64", _) => ("amd64", variant),
            ("arm64" | "aarch64", "" | "8" | "v8") => ("arm64", ""),
            ("aarch64", _) => ("arm64", variant),
            ("arm" | "armhf", "" | "7") => ("arm", "v7"),
            ("armel", "") => ("arm", "v6"),
            ("i386", _) => ("386", ""),
            other => other,
        };
        Self {
            os: os.to_owned(),
            architecture: architecture.to_owned(),
            variant: variant.to_owned(),
        }
    }
}

impl Default for Platform {
    fn default() -> Self {
        Self::linux("amd64")
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        if self.variant.is_empty() {
            Ok(())
        } else {
            write!(formatter, "/{}", self.variant)
        }
    }
}

impl FromStr for Platform {
    type Err = InvalidPlatform;

    fn from_str(text: &str) -> Result<Self, InvalidPlatform> {
        let lower = text.to_ascii_lowercase();
        let parts: Vec<&str> = lower.split('/').collect();
        let is_word = |part: &&str| {
            !part.is_empty()
                && part
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        };
        match parts[..] {
            _ if !parts.iter().all(is_word) => Err(InvalidPlatform(text.to_owned())),
            [architecture] if !["linux", "windows", "darwin"].contains(&architecture) => {
                Ok(Self::linux(architecture))
            }
            [os, architecture] => Ok(Self::normalized(os, architecture, "")),
            [os, architecture, variant] => Ok(Self::normalized(os, architecture, variant)),
            _ => Err(InvalidPlatform(text.to_owned())),
        }
    }
}
