//! How long each test program took when it last passed in this build directory.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use crate::state_file;

const FILE: &str = "test-times.json";

/// Seconds by the label of a program.
#[derive(Debug, Default)]
pub struct RecordedTimes(BTreeMap<String, u64>);

impl RecordedTimes {
    /// Reads the times. A new build directory has none.
    pub fn load() -> Result<RecordedTimes> {
        state_file::load(FILE).map(RecordedTimes)
    }

    /// Writes the times for the next run.
    pub fn save(&self) -> Result<()> {
        state_file::save(FILE, &self.0)
    }

    /// Returns the time of a program.
    pub fn get(&self, label: &str) -> Option<Duration> {
        self.0.get(label).copied().map(Duration::from_secs)
    }

    /// Replaces the time of a program.
    pub fn set(&mut self, label: String, time: Duration) {
        self.0.insert(label, time.as_secs());
    }
}
