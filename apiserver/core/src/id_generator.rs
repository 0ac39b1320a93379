//! Generates UIDs and random names from the caller's random number generator.

use rand::{Rng, RngCore};

/// Letters and digits that form no words and are easy to distinguish.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Generator of ids for one request.
pub struct IdGenerator<'a> {
    rng: &'a mut dyn RngCore,
}

// === impl IdGenerator ===

impl<'a> IdGenerator<'a> {
    /// Creates a generator that uses `rng`.
    pub fn new(rng: &'a mut dyn RngCore) -> IdGenerator<'a> {
        IdGenerator { rng }
    }

    /// Returns a random UID.
    pub fn uid(&mut self) -> String {
        let mut bytes = [0; 16];
        self.rng.fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes)
            .into_uuid()
            .to_string()
    }

    /// Returns a random suffix of `len` characters that are valid in names.
    pub fn suffix(&mut self, len: usize) -> String {
        (0..len)
            .map(|_| char::from(ALPHABET[self.random_below(ALPHABET.len())]))
            .collect()
    }

    /// Returns a uniformly distributed number below `bound`, or 0 if `bound` is 0.
    pub fn random_below(&mut self, bound: usize) -> usize {
        if bound == 0 {
            0
        } else {
            self.rng.random_range(0..bound)
        }
    }
}
