//! `--raw` of `create`, `replace` and `delete`: sends a file unchanged to an API path.

use std::io::{Read as _, Write as _};

use client::Client;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result, message};
use super::terminal_text::StreamFilter;

/// Returns `&key=value` for each query parameter that has a value.
pub fn query_suffix(parameters: &[(&str, Option<String>)]) -> String {
    let present = parameters
        .iter()
        .filter_map(|(key, value)| Some((key, value.as_deref()?)));
    present
        .map(|(key, value)| format!("&{key}={}", api::url_encoding::encode(value)))
        .collect()
}

/// Sends a request and prints the response. `files` has the file with the body, which only DELETE may lack.
pub async fn send(
    connection: &GlobalArgs,
    method: http::Method,
    path: &str,
    files: &[String],
) -> Result<()> {
    let mut body = Vec::new();
    match files {
        [] if method == http::Method::DELETE => {}
        [file] if file == "-" => {
            std::io::stdin().read_to_end(&mut body)?;
        }
        [file] => {
            body = std::fs::read(file)
                .map_err(|error| Error::Message(format!("cannot read {file}: {error}")))?;
        }
        _ => return message("--raw can only use a single local file or stdin"),
    }
    let session = CliSession::open(connection, "kubectl").await?;
    let request = Client::new_request_with_body(method, path, "application/json", body)?;
    let response = session.client.request_bytes(request).await;
    let response = response.map_err(|error| session.connection_error(error.into()))?;
    Ok(std::io::stdout().write_all(&StreamFilter::for_stdout().finish(&response))?)
}
