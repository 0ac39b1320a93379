//! Requests a URL at the addresses of the gateway.
//!
//! Its name may still lead to another server, whose answer says nothing about the App. So DNS
//! decides only if this host cannot connect to these addresses, as behind NAT.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use api_typed::app::Url;
use gateway_core::message::Failure;
use reqwest::StatusCode;

/// Maximum time to connect to the gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for a request. An idle service must start in it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);
/// Time for which the result waits for DNS, and for which only the gateway's addresses are tried.
const HEAD_START: Duration = Duration::from_millis(400);

/// Why a URL does not work.
#[derive(Debug)]
enum Problem {
    /// There was no connection.
    Unreachable(String),
    /// The certificate is from an issuer that this host does not know.
    Untrusted,
    /// The response or the certificate is bad.
    Broken(String),
}

/// Checks that a URL answers, and returns warnings. With `is_issued`, this host need not know the
/// certificate's issuer.
pub async fn check(url: &Url, addresses: &[IpAddr], is_issued: bool) -> Result<Vec<String>> {
    let port = if url.has_tls { 443 } else { 80 };
    let sockets: Vec<_> = addresses
        .iter()
        .map(|address| SocketAddr::new(*address, port))
        .collect();
    let resolve = async {
        let found = tokio::time::timeout(
            HEAD_START,
            tokio::net::lookup_host((url.host.as_str(), port)),
        )
        .await;
        // Error ignored: without an answer in time, the DNS records are unknown.
        found.ok().map(|found| {
            found
                .into_iter()
                .flatten()
                .map(|socket| socket.ip())
                .collect::<Vec<_>>()
        })
    };
    let (mut answer, resolved) = tokio::join!(request_either(url, &sockets, true), resolve);
    let mut warnings = Vec::from_iter(dns_warning(&url.host, resolved.as_deref(), addresses));
    if is_issued && matches!(answer, Err(Problem::Untrusted)) {
        warnings.push(format!(
            "this host does not trust the issuer of the certificate of {}",
            url.host
        ));
        answer = request_either(url, &sockets, false).await;
    }
    answer.map(|()| warnings).map_err(|problem| match problem {
        Problem::Unreachable(cause) | Problem::Broken(cause) => anyhow!(cause),
        Problem::Untrusted => anyhow!("the certificate is from an unknown issuer"),
    })
}

/// Returns a warning if a name may not lead to the gateway. `resolved` is `None` if DNS has not
/// answered.
fn dns_warning(host: &str, resolved: Option<&[IpAddr]>, gateway: &[IpAddr]) -> Option<String> {
    let list = |addresses: &[IpAddr]| {
        addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let own = gateway.first().map(|_| list(gateway))?;
    match resolved {
        None => Some(format!(
            "DNS has not answered in time whether {host} leads to the gateway at {own}"
        )),
        Some([]) => Some(format!(
            "{host} has no address in DNS; point it to the gateway at {own}"
        )),
        Some(found) if found.iter().any(|address| gateway.contains(address)) => None,
        Some(found) => Some(format!(
            "{host} has the address {}, and the gateway has {own}; correct the name, unless that \
             forwards to the gateway",
            list(found)
        )),
    }
}

/// Requests a URL at the gateway's addresses, and by its name if they do not accept a connection.
async fn request_either(url: &Url, gateway: &[SocketAddr], verifies: bool) -> Result<(), Problem> {
    let connections = gateway.iter().map(|socket| {
        Box::pin(async move {
            tokio::net::TcpStream::connect(socket)
                .await
                .map(|_| *socket)
        })
    });
    if gateway.is_empty() {
        return request(url, None, verifies).await;
    }
    let mut connect = std::pin::pin!(tokio::time::timeout(
        CONNECT_TIMEOUT,
        futures::future::select_ok(connections)
    ));
    let mut by_name = std::pin::pin!(async {
        tokio::time::sleep(HEAD_START).await;
        request(url, None, verifies).await
    });
    let mut named = None;
    let connected = loop {
        tokio::select! {
            connected = &mut connect => break connected,
            answer = &mut by_name, if named.is_none() => named = Some(answer),
        }
        if matches!(named, Some(Ok(()))) {
            return Ok(());
        }
    };
    let cause = match connected {
        Ok(Ok((socket, _))) => return request(url, Some(socket), verifies).await,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    let answer = match named {
        Some(answer) => answer,
        None => by_name.await,
    };
    answer.map_err(|problem| match problem {
        Problem::Unreachable(other) => Problem::Unreachable(format!(
            "cannot connect to {} ({cause}), nor by name ({other})",
            gateway[0]
        )),
        problem => problem,
    })
}

fn http_client(url: &Url, address: Option<SocketAddr>, verifies: bool) -> Result<reqwest::Client> {
    let configure = |builder: reqwest::ClientBuilder| {
        let builder = builder
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .tls_danger_accept_invalid_certs(!verifies);
        address.into_iter().fold(builder, |builder, address| {
            builder.no_proxy().resolve(&url.host, address)
        })
    };

    // Reading the host's CA certificates takes time.
    let client = if url.has_tls && verifies {
        hosthttp::build_with_optional_roots(configure)
    } else {
        configure(hosthttp::builder()).tls_certs_only([]).build()
    };
    client.context("cannot create an HTTP client")
}

async fn request(url: &Url, address: Option<SocketAddr>, verifies: bool) -> Result<(), Problem> {
    let client = http_client(url, address, verifies)
        .map_err(|error| Problem::Broken(format!("{error:#}")))?;
    let mut response = client.get(url.to_string()).send().await.map_err(|error| {
        let is_connect = error.is_connect();
        let cause = anyhow!(error).root_cause().to_string();
        match (
            cause.contains("UnknownIssuer"),
            is_connect && !cause.contains("certificate"),
        ) {
            (true, _) => Problem::Untrusted,
            (_, true) => Problem::Unreachable(cause),
            _ => Problem::Broken(cause),
        }
    })?;
    let status = response.status();
    if status == StatusCode::NOT_FOUND {
        // Error ignored: the gateway's own 404 always has its body, so this one is the
        // application's.
        let body = response.chunk().await.ok().flatten().unwrap_or_default();
        if body.starts_with(Failure::NoRoute.to_string().as_bytes()) {
            return Err(Problem::Broken(
                "the gateway has no route for it".to_owned(),
            ));
        }
    }
    if status.is_server_error() {
        Err(Problem::Broken(format!("the response is {status}")))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Returns whether a URL works if the gateway responds like this.
    async fn works(status: u16, body: &str) -> bool {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gateway = [listener.local_addr().unwrap()];
        let serve = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                if stream.read(&mut [0; 4096]).await.unwrap() > 0 {
                    let response = format!(
                        "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        };
        let url = Url {
            has_tls: false,
            host: "shop.invalid".into(),
            path: "/".into(),
        };
        tokio::select! {
            answer = request_either(&url, &gateway, true) => answer.is_ok(),
            never = serve => never,
        }
    }

    #[tokio::test]
    async fn only_a_response_of_the_application_counts() {
        assert!(works(200, "").await && works(302, "").await && works(404, "no such page").await);
        assert!(!works(503, "").await && !works(404, &format!("{}\n", Failure::NoRoute)).await);
    }

    #[test]
    fn name_that_leads_elsewhere_gets_a_warning() {
        let [own, other]: [IpAddr; 2] =
            ["192.0.2.1", "192.0.2.2"].map(|text| text.parse().unwrap());
        let warning = |resolved: &[IpAddr]| dns_warning("a.org", Some(resolved), &[own]);
        assert_eq!(warning(&[other, own]), None);
        assert!(
            warning(&[other])
                .unwrap()
                .starts_with("a.org has the address 192.0.2.2")
        );
        assert!(
            warning(&[])
                .unwrap()
                .ends_with("point it to the gateway at 192.0.2.1")
        );
    }
}
