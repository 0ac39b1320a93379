//! Downloads manifests from HTTP and HTTPS URLs. The credentials of the cluster are never sent.

use std::time::Duration;

use hosthttp::with_causes;

use crate::error::{Error, Result, message};

/// Maximum time to connect, and between two parts of the response.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the value of `-f` is a URL.
pub fn is_url(name: &str) -> bool {
    name.starts_with("http://") || name.starts_with("https://")
}

/// Returns the content at a URL. Fails if it is larger than `max_bytes`.
pub fn read(url: &str, max_bytes: u64) -> Result<Vec<u8>> {
    // The callers are not asynchronous, and a runtime cannot be started on the thread of another one.
    let download = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(fetch(url, max_bytes))
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, download)?;
        thread
            .join()
            .unwrap_or_else(|_| message(format!("unable to read URL \"{url}\"")))
    })
}

async fn fetch(url: &str, max_bytes: u64) -> Result<Vec<u8>> {
    let failed = |error: reqwest::Error| {
        Error::Message(format!(
            "unable to read URL \"{url}\": {}",
            with_causes(&error.without_url())
        ))
    };
    let mut builder = hosthttp::builder()
        .connect_timeout(TIMEOUT)
        .read_timeout(TIMEOUT)
        // A redirect must not remove the encryption.
        .https_only(url.starts_with("https://"));
    if reqwest::Url::parse(url)
        .is_ok_and(|url| matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")))
    {
        builder = builder.no_proxy();
    }
    let mut response = builder
        .build()
        .map_err(failed)?
        .get(url)
        .send()
        .await
        .map_err(failed)?;
    let status = response.status();
    if status != http::StatusCode::OK {
        return message(format!(
            "unable to read URL \"{url}\", server reported {status}, status code={}",
            status.as_u16()
        ));
    }
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > max_bytes {
            return message(format!("{url}: larger than {} MiB", max_bytes >> 20));
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;

    /// Downloads at most 8 bytes from a server that sends these responses, one for each connection.
    fn download(responses: &'static [&'static str]) -> Result<Vec<u8>> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/a.yaml", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for response in responses {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream)
                    .lines()
                    .map_while(Result::ok)
                    .find(String::is_empty);
                stream
                    .write_all(format!("HTTP/1.0 {response}").as_bytes())
                    .unwrap();
            }
        });
        read(&url, 8)
    }

    #[test]
    fn redirects_are_followed_and_incomplete_content_is_rejected() {
        assert_eq!(
            download(&["302 Found\r\nLocation: /b\r\n\r\n", "200 OK\r\n\r\na: 1"]).unwrap(),
            b"a: 1"
        );
        let error = download(&["404 Not Found\r\n\r\na: 1"])
            .unwrap_err()
            .to_string();
        assert!(
            error.ends_with("server reported 404 Not Found, status code=404"),
            "{error}"
        );
        download(&["200 OK\r\nContent-Length: 6\r\n\r\na: 1"]).expect_err("truncated");
        download(&["200 OK\r\n\r\na: 123456789"]).expect_err("too large");
    }
}
