//! Key sequence that ends `attach` without sending anything to the process.

/// Default of `--detach-keys`, as in kubectl.
const DEFAULT_KEYS: [u8; 2] = [0x10, 0x11];

/// Key sequence, and the part of it that has been typed.
#[derive(Clone, Debug)]
pub struct DetachKeys {
    keys: Vec<u8>,
    pending: Vec<u8>,
}

// === impl DetachKeys ===

impl Default for DetachKeys {
    fn default() -> Self {
        Self {
            keys: DEFAULT_KEYS.to_vec(),
            pending: Vec::new(),
        }
    }
}

impl DetachKeys {
    /// Parses keys such as `ctrl-p,q`. An empty text means the default.
    pub fn parse(text: &str) -> crate::error::Result<Self> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let keys = text.split(',').map(|key| match key.as_bytes() {
            [byte] => Ok(*byte),
            b"DEL" => Ok(0x7f),
            [
                b'c',
                b't',
                b'r',
                b'l',
                b'-',
                byte @ (b'a'..=b'z' | b'@' | b'['..=b'_'),
            ] => Ok(*byte & 0x1f),
            _ => crate::error::message(format!(
                "unknown key {key:?}; use characters, DEL, or keys such as ctrl-p"
            )),
        });
        Ok(Self {
            keys: keys.collect::<crate::error::Result<_>>()?,
            pending: Vec::new(),
        })
    }

    /// Returns the bytes to send, and whether the sequence is complete. Holds back what may be its beginning.
    pub fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut output = Vec::new();
        for byte in input {
            self.pending.push(*byte);
            while !self.keys.starts_with(&self.pending) {
                output.push(self.pending.remove(0));
            }
            if self.pending == self.keys {
                return (output, true);
            }
        }
        (output, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_found_across_reads() {
        let mut keys = DetachKeys::parse("ctrl-a,d").expect("keys");
        assert_eq!(keys.filter(b"x\x01"), (b"x".to_vec(), false));
        assert_eq!(keys.filter(b"y\x01\x01"), (b"\x01y\x01".to_vec(), false));
        assert_eq!(keys.filter(b"dz"), (Vec::new(), true));
    }
}
