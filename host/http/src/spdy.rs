//! The SPDY/3.1 frames that Kubernetes uses, for servers and clients.

use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use tokio::io::{AsyncRead, AsyncReadExt as _};

mod dictionary;

/// Maximum size of a control frame from the client. Data frames can have any length.
const MAX_CONTROL_BYTES: usize = 64 * 1024;
/// Maximum size of a decompressed header block.
const MAX_HEADER_BYTES: usize = 64 * 1024;
/// Maximum size of a data frame to send. Larger received frames are split into chunks of this size.
const MAX_DATA_BYTES: usize = 32 * 1024;

const CONTROL: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;
const FIN: u8 = 1;

/// Status code of a rejected stream.
pub const REFUSED: u32 = 3;

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub enum SpdyFrame {
    /// The client opens a stream.
    Open {
        /// Id of the stream.
        stream: u32,
        /// Headers of the stream.
        headers: Vec<(String, String)>,
        /// Whether the client sends no data on the stream.
        fin: bool,
    },
    /// Data of a stream.
    Data {
        /// Id of the stream.
        stream: u32,
        /// The data.
        bytes: Bytes,
        /// Whether this is the end of the stream.
        fin: bool,
    },
    /// The client aborts a stream.
    Reset {
        /// Id of the stream.
        stream: u32,
    },
    /// Ping that must be returned unchanged.
    Ping {
        /// Id of the ping.
        id: u32,
    },
    /// A frame that needs no action.
    Other,
}

/// Error that ends a SPDY connection.
#[derive(Debug, thiserror::Error)]
pub enum SpdyError {
    /// The connection failed.
    #[error("connection failed")]
    Io(#[from] std::io::Error),
    /// A control frame exceeds the maximum size.
    #[error("SPDY control frame is too large: {0} bytes")]
    TooLarge(usize),
    /// A header block cannot be decompressed or parsed.
    #[error("invalid SPDY header block")]
    Headers,
    /// A control frame is too short for its type.
    #[error("SPDY control frame is too short")]
    Short,
}

/// Reads frames.
pub struct SpdyReader<R> {
    io: R,
    headers: Decompress,
    knows_dictionary: bool,
    /// Unread part of the current data frame.
    partial: Option<PartialData>,
}

/// Unread part of a data frame.
#[derive(Clone, Copy)]
struct PartialData {
    stream: u32,
    length: usize,
    fin: bool,
}

/// Creates frames. Headers are compressed.
pub struct SpdyWriter {
    headers: Compress,
}

// === impl SpdyReader ===

impl<R: AsyncRead + Unpin> SpdyReader<R> {
    /// Returns a reader for a new connection.
    pub fn new(io: R) -> SpdyReader<R> {
        SpdyReader {
            io,
            headers: Decompress::new(true),
            knows_dictionary: false,
            partial: None,
        }
    }

    /// Returns the next frame; `None` if the client has closed the connection between two frames.
    ///
    /// # Errors
    /// If the connection fails or contains an invalid frame. Nothing can be read after that.
    pub async fn next(&mut self) -> Result<Option<SpdyFrame>, SpdyError> {
        if let Some(partial) = self.partial.take() {
            return self.read_data(partial).await.map(Some);
        }
        let mut head = [0; 8];
        match self.io.read_exact(&mut head).await {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        let [a, b, c, d, flags, e, f, g] = head;
        let length = u32::from_be_bytes([0, e, f, g]) as usize;
        let fin = flags & FIN != 0;
        if a & 0x80 == 0 {
            let stream = u32::from_be_bytes([a, b, c, d]);
            return self
                .read_data(PartialData {
                    stream,
                    length,
                    fin,
                })
                .await
                .map(Some);
        }
        if length > MAX_CONTROL_BYTES {
            return Err(SpdyError::TooLarge(length));
        }
        let mut payload = BytesMut::zeroed(length);
        self.io.read_exact(&mut payload).await?;
        let payload = payload.freeze();
        let first = || {
            let word = payload.first_chunk::<4>().ok_or(SpdyError::Short)?;
            Ok::<_, SpdyError>(u32::from_be_bytes(*word))
        };
        Ok(Some(match u16::from_be_bytes([c, d]) {
            SYN_STREAM => {
                let block = payload.get(10..).ok_or(SpdyError::Short)?;
                SpdyFrame::Open {
                    stream: first()? & 0x7fff_ffff,
                    headers: self.decompress_headers(block)?,
                    fin,
                }
            }
            // All header blocks share one compression state, so none may be skipped.
            SYN_REPLY | HEADERS => {
                self.decompress_headers(payload.get(4..).ok_or(SpdyError::Short)?)?;
                SpdyFrame::Other
            }
            RST_STREAM => SpdyFrame::Reset {
                stream: first()? & 0x7fff_ffff,
            },
            PING => SpdyFrame::Ping { id: first()? },
            _ => SpdyFrame::Other,
        }))
    }

    /// Reads the next chunk of a data frame. Only the last chunk can end the stream.
    async fn read_data(&mut self, partial: PartialData) -> Result<SpdyFrame, SpdyError> {
        let mut bytes = BytesMut::zeroed(partial.length.min(MAX_DATA_BYTES));
        self.io.read_exact(&mut bytes).await?;
        let left = partial.length - bytes.len();
        if left > 0 {
            self.partial = Some(PartialData {
                length: left,
                ..partial
            });
        }
        Ok(SpdyFrame::Data {
            stream: partial.stream,
            bytes: bytes.freeze(),
            fin: partial.fin && left == 0,
        })
    }

    fn decompress_headers(
        &mut self,
        compressed: &[u8],
    ) -> Result<Vec<(String, String)>, SpdyError> {
        let mut plain = vec![0; MAX_HEADER_BYTES];
        let before = (self.headers.total_in(), self.headers.total_out());
        loop {
            let read = (self.headers.total_in() - before.0) as usize;
            let written = (self.headers.total_out() - before.1) as usize;
            if read == compressed.len() || written == plain.len() {
                break;
            }
            match self.headers.decompress(
                &compressed[read..],
                &mut plain[written..],
                FlushDecompress::Sync,
            ) {
                Ok(_) => {}
                Err(error) if error.needs_dictionary().is_some() && !self.knows_dictionary => {
                    self.knows_dictionary = true;
                    self.headers
                        .set_dictionary(&dictionary::bytes())
                        .map_err(|_| SpdyError::Headers)?;
                    continue;
                }
                Err(_) => return Err(SpdyError::Headers),
            }
            if (self.headers.total_in() - before.0) as usize == read {
                return Err(SpdyError::Headers);
            }
        }
        let written = (self.headers.total_out() - before.1) as usize;
        parse_headers(&plain[..written]).ok_or(SpdyError::Headers)
    }
}

/// Parses a decompressed header block.
fn parse_headers(mut block: &[u8]) -> Option<Vec<(String, String)>> {
    let count = read_u32(&mut block)?;
    let mut pairs = Vec::new();
    for _ in 0..count {
        pairs.push((read_string(&mut block)?, read_string(&mut block)?));
    }
    Some(pairs)
}

fn read_u32(block: &mut &[u8]) -> Option<u32> {
    let (head, rest) = block.split_first_chunk::<4>()?;
    *block = rest;
    Some(u32::from_be_bytes(*head))
}

fn read_string(block: &mut &[u8]) -> Option<String> {
    let length = read_u32(block)? as usize;
    let (head, rest) = block.split_at_checked(length)?;
    *block = rest;
    String::from_utf8(head.to_vec()).ok()
}

// === impl SpdyWriter ===

impl SpdyWriter {
    /// Returns a writer that compresses with the dictionary; `None` if zlib rejects it.
    pub fn new() -> Option<SpdyWriter> {
        let mut headers = Compress::new(Compression::fast(), true);
        headers.set_dictionary(&dictionary::bytes()).ok()?;
        Some(SpdyWriter { headers })
    }

    /// Returns the frame with which a client opens a stream.
    pub fn open(&mut self, stream: u32, headers: &[(&str, &str)]) -> Option<Bytes> {
        let block = self.compress_headers(headers)?;
        let mut out = control(SYN_STREAM, 10 + block.len());
        out.put_u32(stream);
        // No associated stream, priority or slot.
        out.put_bytes(0, 6);
        out.extend_from_slice(&block);
        Some(out.freeze())
    }

    /// Returns the frame that accepts a stream of the client.
    pub fn reply(&mut self, stream: u32) -> Option<Bytes> {
        let block = self.compress_headers(&[])?;
        let mut out = control(SYN_REPLY, 4 + block.len());
        out.put_u32(stream);
        out.extend_from_slice(&block);
        Some(out.freeze())
    }

    fn compress_headers(&mut self, pairs: &[(&str, &str)]) -> Option<Vec<u8>> {
        let mut plain = Vec::new();
        plain.extend_from_slice(&(pairs.len() as u32).to_be_bytes());
        for text in pairs.iter().flat_map(|(name, value)| [name, value]) {
            plain.extend_from_slice(&(text.len() as u32).to_be_bytes());
            plain.extend_from_slice(text.as_bytes());
        }
        // Reserve enough for the worst case, so that one call compresses everything.
        let mut compressed = Vec::with_capacity(plain.len() + 128);
        self.headers
            .compress_vec(&plain, &mut compressed, FlushCompress::Sync)
            .ok()?;
        Some(compressed)
    }
}

/// Returns data frames of at most 32 KiB.
pub fn data(stream: u32, bytes: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(bytes.len() + 8 * (1 + bytes.len() / MAX_DATA_BYTES));
    for chunk in bytes.chunks(MAX_DATA_BYTES) {
        out.put_u32(stream);
        out.put_u32(chunk.len() as u32);
        out.extend_from_slice(chunk);
    }
    out.freeze()
}

/// Returns the frame that ends a stream.
pub fn fin(stream: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(8);
    out.put_u32(stream);
    out.put_u32(u32::from(FIN) << 24);
    out.freeze()
}

/// Returns the frame that rejects a stream.
pub fn reset(stream: u32, status: u32) -> Bytes {
    control_with_words(RST_STREAM, &[stream, status])
}

/// Returns the response to a ping.
pub fn pong(id: u32) -> Bytes {
    control_with_words(PING, &[id])
}

/// Returns the frame that ends the connection.
pub fn goaway(last: u32) -> Bytes {
    control_with_words(GOAWAY, &[last, 0])
}

fn control_with_words(kind: u16, words: &[u32]) -> Bytes {
    let mut out = control(kind, size_of_val(words));
    words.iter().for_each(|word| out.put_u32(*word));
    out.freeze()
}

fn control(kind: u16, length: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(8 + length);
    out.put_u16(CONTROL);
    out.put_u16(kind);
    out.put_u32(length as u32);
    out
}
