//! Interface to the threads on which recovery reads, verifies and decrypts files. Results do not
//! depend on the number of threads or on their timing.

use parking_lot::Mutex;

/// Runs work on one or more threads.
pub trait Executor {
    /// Calls `work` on at least one and at most `max_threads` threads at once. Returns when all
    /// calls have returned.
    fn run(&self, max_threads: usize, work: &(dyn Fn() + Sync));
}

/// Executor that uses only the calling thread.
#[derive(Clone, Copy, Debug)]
pub struct Sequential;

impl Executor for Sequential {
    fn run(&self, _max_threads: usize, work: &(dyn Fn() + Sync)) {
        work();
    }
}

/// Applies `function` to all items on up to `max_threads` threads, and returns the results in the
/// order of the items. Each thread takes the next item only when it has finished its previous item.
pub fn map<T, R: Send>(
    executor: &dyn Executor,
    max_threads: usize,
    items: impl Iterator<Item = T> + Send,
    function: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let items = Mutex::new(items.fuse().enumerate());
    let results = Mutex::new(Vec::new());

    // Locking inside a closure releases the lock before the body of the loop runs.
    let next_item = || items.lock().next();
    executor.run(max_threads, &|| {
        while let Some((position, item)) = next_item() {
            let result = function(item);
            results.lock().push((position, result));
        }
    });

    let mut results = results.into_inner();
    results.sort_unstable_by_key(|(position, _)| *position);
    results.into_iter().map(|(_, result)| result).collect()
}
