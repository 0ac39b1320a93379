//! Series by a small key, for paths that must not build and hash labels for each event.

use parking_lot::RwLock;

/// Metrics `M` by key. A lookup takes a read lock and does not allocate. The number of keys must be small.
#[derive(Debug)]
pub struct SeriesCache<K, M>(RwLock<Vec<(K, M)>>);

impl<K, M> Default for SeriesCache<K, M> {
    fn default() -> Self {
        SeriesCache(RwLock::default())
    }
}

impl<K: PartialEq, M> SeriesCache<K, M> {
    /// Calls `record` with the metrics of a key. `create` gets them from their families when the key is first used.
    pub fn record(&self, key: K, create: impl FnOnce(&K) -> M, record: impl FnOnce(&M)) {
        if let Some((_, metrics)) = self.0.read().iter().find(|(known, _)| *known == key) {
            return record(metrics);
        }
        let metrics = create(&key);
        record(&metrics);
        let mut series = self.0.write();
        if series.iter().all(|(known, _)| *known != key) {
            series.push((key, metrics));
        }
    }
}
