//! Decoded form of the last rollout of an upgrade. It names all hosts, and each of them needs it for a report every 10
//! seconds.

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
        let mut cached = self.0.lock();
        if cached.as_ref().is_none_or(|(encoded, _)| encoded != stored) {
            // Error ignored: `upgrades::read` logs it.
            *cached = Some((
                stored.clone(),
                Arc::new(serde_json::from_slice(stored).ok()?),
            ));
        }
        cached.as_ref().map(|(_, rollout)| rollout.clone())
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
