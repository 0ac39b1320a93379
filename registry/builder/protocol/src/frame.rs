//! Encoding of frames: the length as four big-endian bytes, one byte for the encoding, and JSON or a chunk of data.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use oci::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::messages::{Chunk, Event, Request};
use crate::{KEEP_ALIVE_INTERVAL, MAX_CHUNK_BYTES};

/// Maximum size of a frame.
pub const MAX_FRAME_BYTES: usize = 8 << 20;

/// A client that reads nothing for this long is gone.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

const HEADER_BYTES: usize = 4;
const HEX_DIGEST_BYTES: usize = 64;
const JSON: u8 = 0;
const DATA: u8 = 1;
const LAST_DATA: u8 = 2;
const COMPRESSED: u8 = 3;
const LAST_COMPRESSED: u8 = 4;

/// Failure to read or write a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection has failed, or ended within a frame.
    #[error("the connection of the build has failed")]
    Io(#[from] io::Error),
    /// The frame has more than [`MAX_FRAME_BYTES`].
    #[error(
        "a message of {0} bytes exceeds the limit of 8 MiB; use a smaller Dockerfile or smaller secrets"
    )]
    TooLarge(usize),
    /// The frame is not one of this protocol. The parser's message is left out, since it can quote a secret.
    #[error("invalid message of a build; use the same version of orlop as the cluster")]
    Invalid,
}

/// [`Request`] or [`Event`].
pub trait Frame: Sized {
    /// Appends the frame, without its length.
    fn encode(&self, buffer: &mut Vec<u8>) -> Result<(), FrameError>;
    /// Parses a frame without its length.
    fn decode(body: Bytes) -> Result<Self, FrameError>;
}

fn encode_json(value: &impl Serialize, buffer: &mut Vec<u8>) -> Result<(), FrameError> {
    buffer.push(JSON);
    serde_json::to_writer(buffer, value).map_err(|_| FrameError::Invalid)
}

fn decode_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, FrameError> {
    let json = body.strip_prefix(&[JSON]).ok_or(FrameError::Invalid)?;
    serde_json::from_slice(json).map_err(|_| FrameError::Invalid)
}

impl Frame for Event {
    fn encode(&self, buffer: &mut Vec<u8>) -> Result<(), FrameError> {
        encode_json(self, buffer)
    }

    fn decode(body: Bytes) -> Result<Self, FrameError> {
        decode_json(&body)
    }
}

impl Frame for Request {
    fn encode(&self, buffer: &mut Vec<u8>) -> Result<(), FrameError> {
        let (encoding, chunk) = match self {
            Request::Data(chunk) => (if chunk.last { LAST_DATA } else { DATA }, chunk),
            Request::Compressed(chunk) => (
                if chunk.last {
                    LAST_COMPRESSED
                } else {
                    COMPRESSED
                },
                chunk,
            ),
            Request::Start(_) | Request::KeepAlive => return encode_json(self, buffer),
        };
        buffer.push(encoding);
        buffer.extend_from_slice(chunk.digest.hex().as_bytes());
        buffer.extend_from_slice(&chunk.bytes);
        Ok(())
    }

    fn decode(body: Bytes) -> Result<Self, FrameError> {
        let Some(&encoding @ (DATA..=LAST_COMPRESSED)) = body.first() else {
            return decode_json(&body);
        };
        let hex = body.get(1..=HEX_DIGEST_BYTES).ok_or(FrameError::Invalid)?;
        let digest = format!("sha256:{}", String::from_utf8_lossy(hex))
            .parse()
            .map_err(|_| FrameError::Invalid)?;
        let bytes = body.slice(1 + HEX_DIGEST_BYTES..);
        let last = matches!(encoding, LAST_DATA | LAST_COMPRESSED);
        if matches!(encoding, DATA | LAST_DATA) {
            Request::checked_data(digest, bytes, last)
        } else if bytes.len() > MAX_CHUNK_BYTES {
            Err(FrameError::Invalid)
        } else {
            Ok(Request::Compressed(Chunk {
                digest,
                bytes,
                last,
            }))
        }
    }
}

impl Request {
    /// Returns the frame for a part of a content. It is compressed if that saves at least a sixteenth.
    pub fn data(digest: Digest, bytes: Bytes, last: bool) -> Self {
        match zstd::bulk::compress(&bytes, zstd::DEFAULT_COMPRESSION_LEVEL) {
            Ok(small) if small.len() < bytes.len() - bytes.len() / 16 => {
                Request::Compressed(Chunk {
                    digest,
                    bytes: small.into(),
                    last,
                })
            }
            _ => Request::Data(Chunk {
                digest,
                bytes,
                last,
            }),
        }
    }

    /// Turns [`Request::Compressed`] into [`Request::Data`], and returns other frames as they are.
    pub fn decompressed(self) -> Result<Self, FrameError> {
        let Request::Compressed(Chunk {
            digest,
            bytes,
            last,
        }) = self
        else {
            return Ok(self);
        };
        // This allocates no window, whatever the header of the data asks for.
        let bytes =
            zstd::bulk::decompress(&bytes, MAX_CHUNK_BYTES).map_err(|_| FrameError::Invalid)?;
        Request::checked_data(digest, bytes.into(), last)
    }

    /// Returns the size on the connection of a frame with data, and 0 for other frames.
    pub fn transferred_bytes(&self) -> usize {
        match self {
            Request::Data(chunk) | Request::Compressed(chunk) => {
                HEADER_BYTES + 1 + HEX_DIGEST_BYTES + chunk.bytes.len()
            }
            Request::Start(_) | Request::KeepAlive => 0,
        }
    }

    fn checked_data(digest: Digest, bytes: Bytes, last: bool) -> Result<Self, FrameError> {
        if bytes.len() > MAX_CHUNK_BYTES || (bytes.is_empty() && !last) {
            return Err(FrameError::Invalid);
        }
        Ok(Request::Data(Chunk {
            digest,
            bytes,
            last,
        }))
    }
}

/// Writes a frame and flushes the stream. Not cancellation safe.
pub async fn write_frame(
    io: &mut (impl AsyncWrite + Unpin),
    frame: &impl Frame,
) -> Result<(), FrameError> {
    let mut buffer = vec![0; HEADER_BYTES];
    frame.encode(&mut buffer)?;
    let length = buffer.len() - HEADER_BYTES;
    if length > MAX_FRAME_BYTES {
        return Err(FrameError::TooLarge(length));
    }
    buffer[..HEADER_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    io.write_all(&buffer).await?;
    Ok(io.flush().await?)
}

/// Writes events, with keep-alives between them, until the last one, or until the client is gone.
pub async fn write_events(mut writer: impl AsyncWrite + Unpin, mut events: mpsc::Receiver<Event>) {
    while let Some(event) = timeout(KEEP_ALIVE_INTERVAL, events.recv())
        .await
        .unwrap_or(Some(Event::KeepAlive))
    {
        if !matches!(
            timeout(WRITE_TIMEOUT, write_frame(&mut writer, &event)).await,
            Ok(Ok(()))
        ) {
            return;
        }
        if matches!(
            event,
            Event::Built(_) | Event::Done { .. } | Event::Failed(_)
        ) {
            break;
        }
    }
    // The events are flushed, so a failure loses nothing.
    let _ = timeout(SHUTDOWN_TIMEOUT, writer.shutdown()).await;
}

/// Reader of frames. It never reads beyond a frame, so the rest of the stream can be relayed as bytes.
pub struct FrameReader<R> {
    io: R,
    buffer: Vec<u8>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Returns a reader of `io`.
    pub fn new(io: R) -> Self {
        Self {
            io,
            buffer: Vec::new(),
        }
    }

    /// Returns the next frame, or `None` at the end of the stream. Cancellation safe.
    pub async fn read<F: Frame>(&mut self) -> Result<Option<F>, FrameError> {
        loop {
            let length = self
                .buffer
                .first_chunk()
                .map_or(0, |header| u32::from_be_bytes(*header) as usize);
            if length > MAX_FRAME_BYTES {
                return Err(FrameError::TooLarge(length));
            }
            let missing = HEADER_BYTES + length - self.buffer.len();
            if missing == 0 {
                let frame = Bytes::from(std::mem::take(&mut self.buffer));
                return F::decode(frame.slice(HEADER_BYTES..)).map(Some);
            }
            // Memory grows with what has arrived, not with what the header announces.
            self.buffer.reserve(missing.min(2 * MAX_CHUNK_BYTES));
            if (&mut self.io)
                .take(missing as u64)
                .read_buf(&mut self.buffer)
                .await?
                == 0
            {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    /// Returns the stream. A frame that was read in part is lost.
    pub fn into_inner(self) -> R {
        self.io
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;

    #[tokio::test]
    async fn frames_survive_a_stream_that_delivers_single_bytes() {
        let data = |bytes, last| {
            Request::Data(Chunk {
                digest: Digest::of(b"a"),
                bytes: Bytes::from(bytes),
                last,
            })
        };
        let frames = vec![data("abc", false), Request::KeepAlive, data("", true)];
        let (mut near, far) = tokio::io::duplex(1);
        let sent = frames.clone();
        tokio::spawn(async move {
            for frame in &sent {
                write_frame(&mut near, frame).await.unwrap();
            }
        });
        let mut reader = FrameReader::new(far);
        for frame in frames {
            assert_eq!(reader.read().await.unwrap(), Some(frame));
        }
        assert_eq!(reader.read::<Request>().await.unwrap(), None);
    }

    #[tokio::test]
    async fn invalid_frames_are_refused() {
        let read =
            async |bytes: &[u8]| FrameReader::new(bytes).read::<Request>().await.unwrap_err();
        assert!(matches!(read(&[255; 4]).await, FrameError::TooLarge(_)));
        assert!(matches!(read(&[0, 0, 0, 9, 0]).await, FrameError::Io(_)));
        assert!(matches!(read(&[0; 4]).await, FrameError::Invalid));
        assert!(matches!(
            read(&[0, 0, 0, 2, DATA, b'a']).await,
            FrameError::Invalid
        ));
    }

    #[tokio::test]
    async fn data_is_compressed_where_it_pays() {
        let source: String = (0..4000)
            .map(|n| format!("fn handler_{n}(request: Request) -> u32 {{ {} }}\n", n * n))
            .collect();
        for (text, limit) in [(source.as_str(), source.len() / 4), ("a", 70), ("", 69)] {
            let digest = Digest::of(b"a");
            let bytes = Bytes::from(text.to_owned());
            let frame = Request::data(digest.clone(), bytes.clone(), true);
            let mut sent = Vec::new();
            write_frame(&mut sent, &frame).await.unwrap();
            assert!(
                sent.len() == frame.transferred_bytes() && sent.len() <= limit,
                "{}",
                sent.len()
            );
            let received: Request = FrameReader::new(&sent[..]).read().await.unwrap().unwrap();
            assert_eq!(
                received.decompressed().unwrap(),
                Request::Data(Chunk {
                    digest,
                    bytes,
                    last: true
                })
            );
        }
    }

    #[test]
    fn decompression_is_bounded() {
        let compress = |length| zstd::bulk::compress(&vec![0; length], 1).unwrap();
        for bytes in [
            compress(MAX_CHUNK_BYTES + 1),
            compress(MAX_CHUNK_BYTES).repeat(2),
            compress(0),
            vec![1; 9],
        ] {
            let frame = Request::Compressed(Chunk {
                digest: Digest::of(b"a"),
                bytes: bytes.into(),
                last: false,
            });
            assert!(matches!(frame.decompressed(), Err(FrameError::Invalid)));
        }
    }

    #[test]
    fn debug_hides_secrets() {
        assert_eq!(format!("{:?}", Secret(b"hunter2".to_vec())), "Secret(..)");
    }
}
