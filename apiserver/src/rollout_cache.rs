//! Cache of the decoded rollout of the last upgrade.
//!
//! A rollout lists all hosts, and is needed for the report that each host sends every 10 seconds.
//! Decoding it each time would take quadratic time in the number of hosts.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use upgrade_core::api::Rollout;

/// Last stored rollout, with its decoded form.
#[derive(Default)]
pub(crate) struct RolloutCache(Mutex<Option<(Bytes, Arc<Rollout>)>>);

impl RolloutCache {
    /// Decodes a stored rollout. Returns `None` if it is invalid.
    pub(crate) fn decode(&self, stored: &Bytes) -> Option<Arc<Rollout>> {
        let mut cache = self.0.lock();
        if let Some((json, rollout)) = &*cache
            && json == stored
        {
            return Some(rollout.clone());
        }

        let rollout = match serde_json::from_slice::<Rollout>(stored) {
            Ok(rollout) => Arc::new(rollout),
            Err(error) => {
                tracing::warn!(%error, "cannot decode the stored rollout; ignoring it");
                return None;
            }
        };
        *cache = Some((stored.clone(), rollout.clone()));
        Some(rollout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollout_is_decoded_once_for_each_change() {
        let cache = RolloutCache::default();
        let decode = |id: &str| {
            let rollout = serde_json::to_vec(&Rollout {
                id: id.to_owned(),
                ..Rollout::default()
            })
            .unwrap();
            cache.decode(&rollout.into()).unwrap()
        };
        assert!(Arc::ptr_eq(&decode("a"), &decode("a")));
        assert_eq!(decode("b").id, "b");
        assert_eq!(cache.decode(&"invalid".into()), None);
    }
}
