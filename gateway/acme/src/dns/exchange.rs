//! Sends DNS messages over TCP. Unlike UDP, TCP has no limit of 512 bytes, and its responses are
//! hard to spoof.

use std::io;
use std::time::Duration;

use hickory_server::proto::op::{Message, Query};
use hickory_server::proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, ToSocketAddrs};

/// Timeout of an exchange.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Parses a name that has no final dot as a fully qualified name.
pub(super) fn fully_qualified(name: &str) -> io::Result<Name> {
    Name::from_ascii(format!("{name}.")).map_err(io::Error::other)
}

/// Returns a message with one question.
pub(super) fn query_message(name: Name, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.queries.push(Query::query(name, kind));
    message
}

/// Sends a message, and returns the response.
pub(super) async fn exchange(server: impl ToSocketAddrs, request: &[u8]) -> io::Result<Message> {
    // Over TCP, each message is preceded by its length in two bytes.
    let length = u16::try_from(request.len()).map_err(io::Error::other)?;
    let response = async {
        let mut stream = TcpStream::connect(server).await?;
        stream
            .write_all(&[&length.to_be_bytes()[..], request].concat())
            .await?;

        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        Message::from_vec(&response).map_err(io::Error::other)
    };
    tokio::time::timeout(TIMEOUT, response).await?
}
