//! DNS client that asks the name servers of a pod. The resolver of the C library would use the
//! host's name servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_server::proto::op::{Message, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RecordType};
use reqwest::dns::{Addrs, Resolve, Resolving};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: usize = 2;

/// Resolver of absolute names.
#[derive(Clone)]
pub struct Resolver {
    pub servers: Vec<SocketAddr>,
}

impl Resolver {
    async fn lookup(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let name = Name::from_ascii(format!("{}.", host.trim_end_matches('.')))
            .map_err(io::Error::other)?;
        let (v4, v6) = tokio::join!(
            self.query(&name, RecordType::A),
            self.query(&name, RecordType::AAAA)
        );
        let addresses: Vec<IpAddr> = v4.iter().chain(&v6).flatten().copied().collect();
        if addresses.is_empty() {
            v4.and(v6)?;
            return Err(io::Error::other(format!("no such host: {host}")));
        }
        Ok(addresses)
    }

    async fn query(&self, name: &Name, kind: RecordType) -> io::Result<Vec<IpAddr>> {
        let mut request = Message::query();
        request.metadata.recursion_desired = true;
        request.queries.push(Query::query(name.clone(), kind));
        let mut problem = "the pod has no name server".to_owned();
        for server in self
            .servers
            .iter()
            .cycle()
            .take(ATTEMPTS * self.servers.len())
        {
            let response = tokio::time::timeout(TIMEOUT, exchange(*server, &request)).await;
            problem = match response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(response) => match response.metadata.response_code {
                    ResponseCode::NoError | ResponseCode::NXDomain => {
                        return Ok(response
                            .answers
                            .iter()
                            .filter_map(|record| record.data.ip_addr())
                            .collect());
                    }
                    code => format!("name server {server} answers: {code}"),
                },
                Err(error) => format!("name server {server}: {error}"),
            };
        }
        Err(io::Error::other(problem))
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            let addresses = resolver.lookup(name.as_str()).await?;
            Ok(Box::new(addresses.into_iter().map(|ip| SocketAddr::new(ip, 0))) as Addrs)
        })
    }
}

/// Sends a query over UDP, and again over TCP if the response is truncated.
async fn exchange(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    let any = if server.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let length = socket.recv(&mut buffer).await?;
        match Message::from_vec(&buffer[..length]) {
            Ok(response) if response.metadata.id != request.metadata.id => {}
            Ok(response) if !response.metadata.truncation => return Ok(response),
            _ => break,
        }
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &bytes].concat())
        .await?;
    buffer.resize(stream.read_u16().await?.into(), 0);
    stream.read_exact(&mut buffer).await?;
    Message::from_vec(&buffer).map_err(io::Error::other)
}
