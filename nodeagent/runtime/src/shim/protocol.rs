//! Protocol between agent and shim over a Unix stream socket. A frame is the payload length (`u32`,
//! little-endian), one byte of frame type, and the payload.
//!
//! The first frame of a connection is a request: its payload starts with the protocol version.
//! `Exec` and `Attach` turn the connection into a stream of input and output frames that ends with
//! `Exit`.

/// Protocol version. Increase it for incompatible changes: shims keep running when the agent is
/// upgraded.
pub const VERSION: u8 = 1;

/// Maximum payload length in bytes.
pub const MAX_PAYLOAD: usize = 1 << 20;

/// Length of the header before the payload, in bytes.
pub const HEADER_BYTES: usize = 5;

/// Frame type of the shim protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub enum FrameType {
    /// Request: start the container. The response is `Ok` (payload: pid as decimal text) or
    /// `Error`.
    Start = 1,
    /// Request: send the signal in the payload (one byte) to the init process.
    Signal = 2,
    /// Request: run an additional process; the payload is a JSON [`super::bundle::ExecSpec`].
    Exec = 3,
    /// Request: connect to the streams of the init process.
    Attach = 4,
    /// Request: reopen the log file after a rotation.
    ReopenLog = 5,
    /// Request: send `Exit` when the init process has exited.
    Wait = 6,
    /// Response: success.
    Ok = 32,
    /// Response: failure; the payload is the error message.
    Error = 33,
    /// Response: the process has exited; the payload is the exit code (`i32`, little-endian).
    Exit = 34,
    /// Stream to the process: stdin.
    Stdin = 64,
    /// Stream to the process: close stdin.
    CloseStdin = 65,
    /// Stream to the process: TTY size, as columns and rows (`u16`, little-endian).
    Resize = 66,
    /// Stream from the process: stdout, or the output of the TTY.
    Stdout = 67,
    /// Stream from the process: stderr.
    Stderr = 68,
}

/// Appends a frame to `out`.
pub fn put(out: &mut Vec<u8>, kind: FrameType, payload: &[u8]) {
    out.reserve(HEADER_BYTES + payload.len());
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.push(kind as u8);
    out.extend_from_slice(payload);
}

/// Encodes a request frame.
pub fn request(kind: FrameType, body: &[u8]) -> Vec<u8> {
    let payload = [&[VERSION][..], body].concat();
    let mut out = Vec::new();
    put(&mut out, kind, &payload);
    out
}

/// Result of parsing the start of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum ParseResult<'a> {
    /// More bytes are needed.
    Incomplete,
    /// Frame type, payload, and the frame's total length in the buffer.
    Frame(FrameType, &'a [u8], usize),
    /// The buffer does not start with a valid frame.
    Malformed,
}

/// Parses the frame at the start of `buffer`.
pub fn parse(buffer: &[u8]) -> ParseResult<'_> {
    let Some((header, rest)) = buffer.split_at_checked(HEADER_BYTES) else {
        return ParseResult::Incomplete;
    };

    let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let Some(kind) = FrameType::from_repr(header[4]) else {
        return ParseResult::Malformed;
    };
    if length > MAX_PAYLOAD {
        return ParseResult::Malformed;
    }

    match rest.get(..length) {
        Some(payload) => ParseResult::Frame(kind, payload, HEADER_BYTES + length),
        None => ParseResult::Incomplete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_round_trip() {
        let mut bytes = Vec::new();
        put(&mut bytes, FrameType::Stdout, b"hello");
        assert_eq!(
            parse(&bytes),
            ParseResult::Frame(FrameType::Stdout, b"hello", 10)
        );
        for cut in 0..bytes.len() {
            assert_eq!(parse(&bytes[..cut]), ParseResult::Incomplete);
        }
    }

    #[test]
    fn malformed_frames_are_rejected() {
        assert_eq!(parse(&[0, 0, 0, 0, 200]), ParseResult::Malformed);
        assert_eq!(
            parse(&[0xff, 0xff, 0xff, 0xff, FrameType::Stdin as u8]),
            ParseResult::Malformed
        );
    }
}
