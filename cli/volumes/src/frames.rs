//! Byte stream whose end proves that it is complete and intact.
//!
//! The stdin and stdout of `exec` also end when a connection breaks. So the data travels in frames,
//! each with one byte for its type and four bytes for its length. The last frame has the SHA-256 of
//! all data, or the sender's error.

use std::io::{self, BufWriter, Cursor, ErrorKind, Read, Write};

use sha2::{Digest as _, Sha256};

const DATA: u8 = 0;
const CHECKSUM: u8 = 1;
const FAILURE: u8 = 2;
/// Maximum length of a frame's payload.
pub(crate) const MAX_PAYLOAD: usize = 256 * 1024;

/// Reader of the data in frames. It returns 0 only after it has verified the checksum.
pub(crate) struct FrameReader<R> {
    input: R,
    payload: Cursor<Vec<u8>>,
    hasher: Sha256,
    is_complete: bool,
}

struct FrameWriter<'a> {
    output: &'a mut dyn Write,
    hasher: Sha256,
}

/// Sends what `produce` writes, and then the checksum or the error of `produce`.
pub(crate) fn send(
    output: &mut dyn Write,
    produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let hasher = Sha256::new();
    let mut buffered = BufWriter::with_capacity(MAX_PAYLOAD, FrameWriter { output, hasher });
    let result = produce(&mut buffered).and_then(|()| buffered.flush());
    let (FrameWriter { output, hasher }, _) = buffered.into_parts();

    let ended = match &result {
        Ok(()) => write_frame(output, CHECKSUM, &hasher.finalize()),
        Err(error) => write_frame(output, FAILURE, error.to_string().as_bytes()),
    };
    result.and(ended).and_then(|_| output.flush())
}

/// Writes as much of `data` as fits in one frame, and returns that length.
fn write_frame(output: &mut dyn Write, kind: u8, data: &[u8]) -> io::Result<usize> {
    let length = data.len().min(MAX_PAYLOAD);
    output.write_all(&[&[kind][..], &(length as u32).to_be_bytes(), &data[..length]].concat())?;
    Ok(length)
}

fn damaged() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the data was damaged in transit")
}

// === impl FrameWriter ===

impl Write for FrameWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = write_frame(self.output, DATA, data)?;
        self.hasher.update(&data[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

// === impl FrameReader ===

impl<R: Read> FrameReader<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            payload: Cursor::default(),
            hasher: Sha256::new(),
            is_complete: false,
        }
    }

    fn read_frame(&mut self) -> io::Result<()> {
        let broken = |_| io::Error::new(ErrorKind::ConnectionAborted, "the connection broke");
        let mut header = [0; 5];
        self.input.read_exact(&mut header).map_err(broken)?;
        let [kind, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_PAYLOAD {
            return Err(damaged());
        }

        let mut payload = vec![0; length];
        self.input.read_exact(&mut payload).map_err(broken)?;
        match kind {
            DATA => {
                self.hasher.update(&payload);
                self.payload = Cursor::new(payload);
            }
            CHECKSUM if payload == self.hasher.clone().finalize().to_vec() => {
                self.is_complete = true;
            }
            FAILURE => return Err(io::Error::other(String::from_utf8_lossy(&payload))),
            _ => return Err(damaged()),
        }
        Ok(())
    }
}

impl<R: Read> Read for FrameReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.payload.read(buffer)?;
            if count > 0 || buffer.is_empty() || self.is_complete {
                return Ok(count);
            }
            self.read_frame()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(bytes: &[u8]) -> io::Result<String> {
        io::read_to_string(FrameReader::new(bytes))
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_an_error() {
        let mut sent = Vec::new();
        send(&mut sent, |output| output.write_all(b"hello")).unwrap();
        assert_eq!(receive(&sent).unwrap(), "hello");

        for index in 0..sent.len() {
            assert!(receive(&sent[..index]).is_err());
            let mut changed = sent.clone();
            changed[index] ^= 1;
            assert!(receive(&changed).is_err());
        }
    }

    #[test]
    fn receiver_gets_the_error_of_the_sender() {
        let mut sent = Vec::new();
        send(&mut sent, |_| Err(io::Error::other("disk full"))).unwrap_err();
        assert_eq!(receive(&sent).unwrap_err().to_string(), "disk full");
    }
}
