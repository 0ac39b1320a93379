//! Images. The reference of an image says what its program does, which Orlop cannot know.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result};

/// Kind of program. A project has at most one service of each role.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Role {
    Database,
    /// Works on the database, and exits with 0.
    Migration,
    Web,
    Worker,
    /// Passes all requests to the web service.
    Proxy,
    /// Reads the volumes of the other services.
    Backup,
}

/// What a program does at its start.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Behavior {
    Sound,
    /// Takes ten times as long to start.
    Slow,
    /// Converts its data for longer than the deadline, until one start has finished that.
    Converts,
    /// Exits with 0.
    Exits,
    Crashes,
    /// Runs, but never answers or ends.
    Hangs,
    /// Cannot be pulled, and so never starts.
    Missing,
}

/// An image, with the reference `ROLE:VERSION-BEHAVIOR[-packaged][-volume]`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Image {
    pub role: Role,
    pub version: u32,
    pub behavior: Behavior,
    /// Whether the program upgrades its files at its start, and fails on files of a later version.
    pub is_packaged: bool,
    /// Whether the image has a `VOLUME`.
    pub has_volume: bool,
}

// === impl Role ===

impl Role {
    pub const ALL: [Self; 6] = [
        Self::Database,
        Self::Migration,
        Self::Web,
        Self::Worker,
        Self::Proxy,
        Self::Backup,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Database => "db",
            Self::Migration => "migration",
            Self::Web => "web",
            Self::Worker => "worker",
            Self::Proxy => "proxy",
            Self::Backup => "backup",
        }
    }

    /// Returns the role whose name begins the name of a service, a workload or an image.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|role| name.starts_with(role.name()))
    }

    /// Returns the role to which the program connects.
    pub fn upstream(self) -> Option<Self> {
        match self {
            Self::Proxy => Some(Self::Web),
            Self::Web | Self::Worker | Self::Migration => Some(Self::Database),
            Self::Database | Self::Backup => None,
        }
    }

    /// Returns whether the requests of the client need the program.
    pub fn serves_requests(self) -> bool {
        matches!(self, Self::Proxy | Self::Web | Self::Database)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

// === impl Behavior ===

impl Behavior {
    const ALL: [Self; 7] = [
        Self::Sound,
        Self::Slow,
        Self::Converts,
        Self::Exits,
        Self::Crashes,
        Self::Hangs,
        Self::Missing,
    ];

    pub fn is_broken(self) -> bool {
        matches!(self, Self::Crashes | Self::Hangs | Self::Missing)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Sound => "sound",
            Self::Slow => "slow",
            Self::Converts => "converts",
            Self::Exits => "exits",
            Self::Crashes => "crashes",
            Self::Hangs => "hangs",
            Self::Missing => "missing",
        }
    }
}

// === impl Image ===

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}-{}", self.role, self.version, self.behavior.name())?;
        if self.is_packaged {
            f.write_str("-packaged")?;
        }
        if self.has_volume {
            f.write_str("-volume")?;
        }
        Ok(())
    }
}

impl FromStr for Image {
    type Err = Error;

    fn from_str(reference: &str) -> Result<Self> {
        let words: Vec<&str> = reference.split([':', '-']).collect();
        let behavior = Behavior::ALL
            .into_iter()
            .find(|behavior| words.contains(&behavior.name()));
        Ok(Self {
            role: Role::from_name(reference).context("an image has no role")?,
            version: words.get(1).context("an image has no tag")?.parse()?,
            behavior: behavior.context("an image has no behavior")?,
            is_packaged: words.contains(&"packaged"),
            has_volume: words.contains(&"volume"),
        })
    }
}
