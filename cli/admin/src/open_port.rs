//! Finds out whether a firewall drops the connections of this computer to a port.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::net::TcpStream;

/// Time after which a connection counts as dropped by a firewall.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether packets from this machine get to a TCP port. Nothing has to listen there: the host then
/// refuses the connection.
pub async fn is_open(address: &str, port: u16) -> bool {
    let answer = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await;
    answer
        .is_ok_and(|result| !result.is_err_and(|error| error.kind() == ErrorKind::HostUnreachable))
}
