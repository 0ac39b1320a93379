//! Repository in a bucket of an S3-compatible service. Credentials have the names of the
//! environment variables that restic reads.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode, header};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::debug;
use url::Url;

use super::Storage;
use super::timeout::{TIMEOUT, is_timeout, transfer_time};

pub(super) const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const REGION: &str = "AWS_DEFAULT_REGION";
const NO_CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

const SIGNATURE_LIFETIME: Duration = Duration::from_secs(6 * 3600);
/// Time limit for one request. It allows a pack of 64 MiB at 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of retries after network errors and server errors. The delay starts at one second, and
/// doubles.
const RETRIES: u32 = 4;
/// Number of attempts that may time out. [`TIMEOUT`] is divided among them.
const MAX_TIMEOUTS: u32 = 2;

/// `[http://|https://]HOST[:PORT]/BUCKET[/PREFIX]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    endpoint: Url,
    bucket: String,
    /// Start of all keys: empty, or with a slash at the end.
    prefix: String,
}

/// Client of a bucket.
pub(super) struct S3 {
    bucket: Bucket,
    prefix: String,
    credentials: Credentials,
    client: reqwest::Client,
    runtime: Handle,
}

/// Returns the credentials in the environment. Variables that are empty or not Unicode count as
/// unset.
fn from_environment() -> super::Credentials {
    let mut credentials = super::Credentials::new();
    for name in [KEY_ID, SECRET_KEY, SESSION_TOKEN, REGION] {
        if let Ok(value) = std::env::var(name)
            && !value.trim().is_empty()
        {
            credentials.insert(name.to_owned(), value.trim().to_owned());
        }
    }
    credentials
}

/// Returns the credentials in the environment, or else the `known` credentials.
pub(super) fn credentials_for_servers(
    known: super::Credentials,
    report: fn(&str),
) -> Result<super::Credentials> {
    let given = from_environment();
    if !given.contains_key(KEY_ID) && known.contains_key(KEY_ID) {
        return Ok(known);
    }

    ensure!(
        given.contains_key(KEY_ID) && given.contains_key(SECRET_KEY),
        NO_CREDENTIALS
    );
    report("using the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    if given.contains_key(SESSION_TOKEN) {
        report(
            "warning: credentials with AWS_SESSION_TOKEN expire; then backups fail, and the \
             recovery file does not work",
        );
    }
    Ok(given)
}

/// Returns the body of a successful response, or an error with the explanation of the service.
fn body_of((status, body): (StatusCode, Bytes)) -> Result<Bytes> {
    if status.is_success() {
        return Ok(body);
    }
    let text = String::from_utf8_lossy(&body);
    match text
        .split_once("<Message>")
        .and_then(|(_, rest)| rest.split_once("</Message>"))
    {
        Some((message, _)) => bail!("{status}: {message}"),
        None => bail!("{status}"),
    }
}

// === impl Address ===

impl FromStr for Address {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        const EXPECTED: &str =
            "expected s3:ENDPOINT/BUCKET[/PREFIX], such as s3:s3.eu-west-1.amazonaws.com/backups";
        let (scheme, rest) = text.split_once("://").unwrap_or(("https", text));
        let mut parts = rest.split('/').filter(|part| !part.is_empty());
        let host = parts.next().context(EXPECTED)?;
        let bucket = parts.next().context(EXPECTED)?;
        ensure!(
            matches!(scheme, "http" | "https") && !host.contains('@'),
            EXPECTED
        );

        let endpoint = format!("{scheme}://{host}").parse().context(EXPECTED)?;
        Ok(Self {
            endpoint,
            bucket: bucket.to_owned(),
            prefix: parts.flat_map(|part| [part, "/"]).collect(),
        })
    }
}

// === impl S3 ===

impl S3 {
    pub fn new(address: &Address, given: &super::Credentials) -> Result<Self> {
        let Address {
            endpoint,
            bucket,
            prefix,
        } = address.clone();
        let mut values = if given.contains_key(KEY_ID) {
            given.clone()
        } else {
            from_environment()
        };
        let id = values.remove(KEY_ID).context(NO_CREDENTIALS)?;
        let secret = values.remove(SECRET_KEY).context(NO_CREDENTIALS)?;
        let credentials = match values.remove(SESSION_TOKEN) {
            Some(token) => Credentials::new_with_token(id, secret, token),
            None => Credentials::new(id, secret),
        };

        let region_in_host = endpoint
            .domain()
            .and_then(|domain| domain.strip_prefix("s3.")?.strip_suffix(".amazonaws.com"));
        let region = values
            .remove(REGION)
            .unwrap_or(region_in_host.unwrap_or("us-east-1").to_owned());

        let client = hosthttp::builder()
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            .build()?;
        let bucket = Bucket::new(endpoint, UrlStyle::Path, bucket, region)?;
        Ok(Self {
            bucket,
            prefix,
            credentials,
            client,
            runtime: Handle::current(),
        })
    }

    fn key(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<(StatusCode, Bytes)> {
        let url = self
            .bucket
            .get_object(Some(&self.credentials), &self.key(path))
            .sign(SIGNATURE_LIFETIME);
        let mut request = self.client.get(url);
        if let Some(range) = range {
            // An HTTP range includes its last byte.
            let last_byte = range.end.saturating_sub(1);
            request = request.header(header::RANGE, format!("bytes={}-{last_byte}", range.start));
        }
        self.send(request)
    }

    /// Sends a request, and retries it after network errors, server errors and throttling.
    fn send(&self, request: reqwest::RequestBuilder) -> Result<(StatusCode, Bytes)> {
        let request = request.build().map_err(reqwest::Error::without_url)?;
        let mut retries = 0;
        let mut timeouts = 0;
        loop {
            let attempt = request.try_clone().context("cannot repeat the request")?;
            let result = self.runtime.block_on(self.exchange(attempt));
            if result.as_ref().is_err_and(is_timeout) {
                timeouts += 1;
            }

            let is_final = |status: StatusCode| {
                !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS
            };
            let is_last = retries == RETRIES || timeouts == MAX_TIMEOUTS;
            if is_last || result.as_ref().is_ok_and(|(status, _)| is_final(*status)) {
                return result;
            }

            match &result {
                Ok((status, _)) => debug!(%status, retries, "S3 refused the request; retrying"),
                Err(error) => debug!(%error, retries, "the request to S3 failed; retrying"),
            }
            std::thread::sleep(Duration::from_secs(1 << retries));
            retries += 1;
        }
    }

    /// Sends a request once. The URL is removed from errors, because it contains the signature.
    async fn exchange(&self, request: reqwest::Request) -> Result<(StatusCode, Bytes)> {
        let idle_timeout = TIMEOUT / MAX_TIMEOUTS;
        let body_bytes = request
            .body()
            .and_then(reqwest::Body::as_bytes)
            .map_or(0, |body| body.len() as u64);
        let response = timeout(
            idle_timeout + transfer_time(body_bytes),
            self.client.execute(request),
        )
        .await?;
        let mut response = response.map_err(reqwest::Error::without_url)?;

        let mut body = Vec::new();
        while let Some(chunk) = timeout(idle_timeout, response.chunk())
            .await?
            .map_err(reqwest::Error::without_url)?
        {
            body.extend_from_slice(&chunk);
        }
        Ok((response.status(), body.into()))
    }
}

impl Storage for S3 {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(format!("{}/", self.key(directory)));
        loop {
            let body = body_of(self.send(self.client.get(action.sign(SIGNATURE_LIFETIME)))?)?;
            let page = ListObjectsV2::parse_response(std::str::from_utf8(&body)?)?;
            for object in page.contents {
                // Some services encode the slashes.
                let name = object
                    .key
                    .replace("%2F", "/")
                    .rsplit('/')
                    .next()
                    .unwrap_or_default()
                    .to_owned();
                files.push((name, object.size.context("the listing has no sizes")?));
            }

            match page
                .next_continuation_token
                .filter(|token| !token.is_empty())
            {
                Some(token) => action.with_continuation_token(token),
                None => return Ok(files),
            }
        }
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        // Only the sizes of small files are requested, so GET is cheap. Unlike HEAD, it explains
        // its errors.
        match self.get(path, None)? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            response => Ok(Some(body_of(response)?.len() as u64)),
        }
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        body_of(self.get(path, range)?)
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        let url = self
            .bucket
            .put_object(Some(&self.credentials), &self.key(path))
            .sign(SIGNATURE_LIFETIME);
        // The HTTP client omits the length of an empty body, but S3 requires it.
        let request = self
            .client
            .request(Method::PUT, url)
            .header(header::CONTENT_LENGTH, data.len());
        body_of(self.send(request.body(data))?)?;
        Ok(())
    }

    fn delete(&self, path: &str) -> Result<()> {
        let url = self
            .bucket
            .delete_object(Some(&self.credentials), &self.key(path))
            .sign(SIGNATURE_LIFETIME);
        match self.send(self.client.request(Method::DELETE, url))? {
            (StatusCode::NOT_FOUND, _) => Ok(()),
            response => body_of(response).map(drop),
        }
    }
}
