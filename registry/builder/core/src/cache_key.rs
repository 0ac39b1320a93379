//! Keys under which the results of steps are cached.
//!
//! A key covers the platform, `SOURCE_DATE_EPOCH`, the base image's layers, and for each step up to the one in question
//! its action and the content that it reads. It does not cover lines, names of stages and images, values of secrets,
//! proxy variables, or the content of cache mounts. The node extends the key of a result that contains a secret.

use oci::Digest;
use serde::Serialize;

use crate::graph::Plan;
use crate::step::Step;

/// Part of every key. It must change when the same step gets another result.
const VERSION: u32 = 2;

impl Plan {
    /// Returns the key of a file system that consists of these layers: the layers of a base image,
    /// or none for `scratch`.
    pub fn base_key(&self, diff_ids: &[Digest]) -> Digest {
        digest(&(VERSION, &self.platform, self.source_date_epoch, diff_ids))
    }
}

impl Step {
    /// Returns the key of the step's result. `parent` is the key of the previous step or of the stage's base. `inputs`
    /// are digests of the content that the step copies, downloads or mounts, in an order that depends only on the step.
    pub fn cache_key(&self, parent: &Digest, inputs: &[Digest]) -> Digest {
        digest(&(parent, &self.action, inputs))
    }
}

fn digest(value: &impl Serialize) -> Digest {
    // Only maps whose keys are not strings cannot be serialized, and there are none.
    Digest::of(&serde_json::to_vec(value).unwrap_or_default())
}
