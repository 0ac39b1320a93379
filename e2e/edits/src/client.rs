//! Client that writes a row and an upload with each request, and records what goes wrong.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, Failure};
use crate::programs::{Directory, Moment};

/// Client of the route or the published port.
#[derive(Default)]
pub struct Client {
    /// Why the last request failed.
    pub failure: Option<Failure>,
    /// Beginnings of the outages of this episode.
    pub outages: Vec<(Moment, Failure)>,
    /// Directories with acknowledged writes that the application left in this episode.
    pub losses: Vec<Loss>,
    /// Whether a request has succeeded in this episode, or just before it.
    was_served: bool,
    /// Directories of the last request that succeeded, and the moment of that request.
    written: BTreeSet<Directory>,
    written_at: Moment,
}

/// Acknowledged writes that the application no longer has.
pub struct Loss {
    pub directory: Directory,
    pub last_write: Moment,
    pub noticed: Moment,
}

impl Client {
    /// Begins an episode. An outage that exists already is not an effect of the episode.
    pub fn begin_episode(&mut self) {
        self.was_served &= self.failure.is_none();
        self.outages.clear();
        self.losses.clear();
    }

    pub fn request(&mut self, cluster: &mut Cluster) {
        let in_use: BTreeSet<Directory> = match cluster.gateway.request(&cluster.programs) {
            Ok(served) => served
                .iter()
                .filter_map(|program| program.directory.clone())
                .collect(),
            Err(failure) => {
                if self.failure.as_ref() != Some(&failure) {
                    let now = cluster
                        .programs
                        .log(&format!("  requests fail: {failure:?}"));
                    if self.was_served {
                        self.outages.push((now, failure.clone()));
                    }
                }
                self.failure = Some(failure);
                return;
            }
        };

        self.was_served = true;
        if self.failure.take().is_some() {
            cluster.programs.log("  requests succeed");
        }

        let now = cluster.programs.now;
        for directory in self.written.difference(&in_use) {
            self.losses.push(Loss {
                directory: directory.clone(),
                last_write: self.written_at,
                noticed: now,
            });
        }
        self.written = in_use;
        self.written_at = now;
    }
}
