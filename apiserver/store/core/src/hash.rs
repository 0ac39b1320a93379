//! State hash: the sum of the hashes of all live entries, so each write updates it cheaply.
//!
//! The hash detects accidental differences, and is not cryptographic. Checkpoints store it and
//! members compare it, so its values must never change.

const SEEDS: [u64; 3] = [
    0x9e37_79b9_7f4a_7c15,
    0xbf58_476d_1ce4_e5b9,
    0x94d0_49bb_1331_11eb,
];

/// Returns the hash of one live entry. The state hash is the wrapping sum over all entries.
pub fn entry(key: &[u8], revision: u64, value: &[u8]) -> u64 {
    let mut hash = hash_bytes(fold(SEEDS[0] ^ revision, SEEDS[1]), key);
    hash = hash_bytes(hash, value);
    fold(hash ^ SEEDS[2], SEEDS[0] ^ revision)
}

/// Mixes `data` into a hash, 16 bytes at a time.
fn hash_bytes(seed: u64, data: &[u8]) -> u64 {
    let mut hash = fold(seed ^ data.len() as u64, SEEDS[1]);
    let (chunks, rest) = data.as_chunks::<16>();
    for chunk in chunks {
        let low = word(&chunk[..8]) ^ SEEDS[1] ^ hash;
        let high = word(&chunk[8..]) ^ SEEDS[2];
        hash = fold(low, high) ^ hash.rotate_left(23);
    }
    for part in rest.chunks(8) {
        hash =
            fold(word(part) ^ hash ^ SEEDS[0], part.len() as u64 ^ SEEDS[2]) ^ hash.rotate_left(23);
    }
    hash
}

/// Decodes up to eight bytes as a little-endian number.
fn word(part: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[..part.len()].copy_from_slice(part);
    u64::from_le_bytes(word)
}

/// Multiplies to 128 bits and combines the halves with XOR.
fn fold(left: u64, right: u64) -> u64 {
    let product = u128::from(left) * u128::from(right);
    (product as u64) ^ ((product >> 64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_key_revision_and_value() {
        let base = entry(b"key", 7, b"value");
        assert_eq!(base, entry(b"key", 7, b"value"));
        for other in [
            entry(b"kez", 7, b"value"),
            entry(b"key", 8, b"value"),
            entry(b"key", 7, b"valuf"),
            entry(b"keyv", 7, b"alue"),
            entry(b"key", 7, b"value\0"),
        ] {
            assert_ne!(base, other);
        }
    }

    #[test]
    fn every_flipped_bit_changes_hash() {
        let value: Vec<u8> = (0..100).collect();
        let base = entry(b"k", 1, &value);
        for bit in 0..value.len() * 8 {
            let mut flipped = value.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(base, entry(b"k", 1, &flipped), "bit {bit}");
        }
    }
}
