//! Cache of encoded responses. It starts empty, and its size is bounded.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for which a response is cached, as with CoreDNS under kubeadm.
pub const MAX_TTL_SECONDS: u32 = 30;
/// Maximum memory of all entries, in bytes.
const MAX_BYTES: usize = 1 << 20;
/// Approximate memory of an entry besides its key and response, in bytes.
const ENTRY_BYTES: usize = 160;
/// Maximum size of a cached response, in bytes. Larger responses would displace too many others.
const MAX_RESPONSE_BYTES: usize = 8 << 10;

/// Cached responses. The caller's key must include everything that a response depends on.
#[derive(Debug, Default)]
pub struct ResponseCache {
    entries: BTreeMap<Arc<str>, Entry>,
    /// Keys of the entries, the oldest first.
    order: VecDeque<Arc<str>>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    response: Box<[u8]>,
    stored_at: Duration,
    expires_at: Duration,
}

impl ResponseCache {
    /// Returns a response that has not expired, with its age.
    pub fn get(&self, key: &str, now: Duration) -> Option<(&[u8], Duration)> {
        let entry = self
            .entries
            .get(key)
            .filter(|entry| now < entry.expires_at)?;
        Some((&entry.response, now.saturating_sub(entry.stored_at)))
    }

    /// Stores a response. Removes the oldest entries if they have expired, or for lack of space.
    pub fn insert(&mut self, key: &str, response: &[u8], ttl_seconds: u32, now: Duration) {
        if ttl_seconds == 0 || response.len() > MAX_RESPONSE_BYTES {
            return;
        }

        let expires_at = now + Duration::from_secs(ttl_seconds.min(MAX_TTL_SECONDS).into());
        let key = Arc::<str>::from(key);
        let entry = Entry {
            response: response.into(),
            stored_at: now,
            expires_at,
        };

        self.bytes += entry.bytes(&key);
        match self.entries.insert(key.clone(), entry) {
            Some(replaced) => self.bytes -= replaced.bytes(&key),
            None => self.order.push_back(key),
        }

        // Evict from the front while the cache is too large or its oldest entry has expired.
        while let Some(oldest) = self.order.front()
            && (self.bytes > MAX_BYTES || self.get(oldest, now).is_none())
        {
            if let Some(entry) = self.entries.remove(oldest) {
                self.bytes -= entry.bytes(oldest);
            }
            self.order.pop_front();
        }
    }
}

impl Entry {
    fn bytes(&self, key: &str) -> usize {
        ENTRY_BYTES + key.len() + self.response.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_with_their_ttl_or_the_maximum() {
        let mut cache = ResponseCache::default();
        let time = Duration::from_secs;
        for (key, ttl) in [("never", 0), ("short", 5), ("long", 300)] {
            cache.insert(key, b"x", ttl, time(100));
        }
        let age = |key, now| cache.get(key, time(now)).map(|(_, age)| age.as_secs());
        assert_eq!(
            [age("never", 100), age("short", 104), age("short", 105)],
            [None, Some(4), None]
        );
        assert_eq!([age("long", 129), age("long", 130)], [Some(29), None]);
        cache.insert("later", b"x", 5, time(130));
        assert_eq!((cache.entries.len(), cache.order.len()), (1, 1));
    }

    #[test]
    fn size_is_bounded() {
        let mut cache = ResponseCache::default();
        for number in 0..4000 {
            cache.insert(&(number / 2).to_string(), &[0; 1000], 30, Duration::ZERO);
            assert!(cache.bytes <= MAX_BYTES);
        }
        assert_eq!(
            cache.bytes,
            cache
                .entries
                .iter()
                .map(|(key, entry)| entry.bytes(key))
                .sum::<usize>()
        );
        assert!(
            cache.get("0", Duration::ZERO).is_none() && cache.get("1999", Duration::ZERO).is_some()
        );
    }
}
