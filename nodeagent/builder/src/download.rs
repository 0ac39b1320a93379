//! Download of a URL for `ADD`. It happens in the network namespace of the pod, so it reaches only what the pod reaches.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cri::build::BuildPod;
use oci::Digest;
use reqwest::Client;
use sha2::{Digest as _, Sha256};

use crate::cache::{Lease, WRITE};
use crate::error::{BuildError, Cannot, Result};
use crate::events::StepReport;
use crate::resolver::Resolver;

const MAX_BYTES: u64 = 16 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Temporary file with the content of a URL.
#[derive(Clone)]
pub struct Downloaded {
    pub path: PathBuf,
    pub size: u64,
    pub digest: Digest,
    /// `Last-Modified` in seconds since 1970, or 0.
    pub mtime: i64,
}

/// Downloads a URL, and compares its digest with `checksum`.
pub async fn download(
    lease: &Arc<Lease>,
    pod: &dyn BuildPod,
    url: &str,
    checksum: Option<&Digest>,
    report: &StepReport,
) -> Result<Downloaded> {
    report.start().await;
    let enter = "enter the network of the build's pod";
    let netns = pod.network_namespace().cannot(enter)?;
    let url = url.to_owned();
    let servers = pod.name_servers();
    let report = report.clone();
    // Sockets belong to the namespace of the thread that creates them, so all tasks of the client run on that thread.
    let in_namespace = move |lease: &Lease| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .cannot(enter)?;
        let result = runtime.block_on(
            lease
                .ended
                .run_until_cancelled(get(lease, &url, servers, &report)),
        );
        result.unwrap_or_else(|| Err(BuildError::new("cancelled")))
    };
    let work = move |lease: &Lease| {
        hostnet::netns::run_in(Some(&netns), || in_namespace(lease)).cannot(enter)?
    };
    let downloaded = lease.blocking(work).await?;
    match checksum {
        Some(checksum) if *checksum != downloaded.digest => Err(BuildError::new(format!(
            "digest mismatch: the download has the digest {}, but --checksum is {checksum}",
            downloaded.digest
        ))),
        _ => Ok(downloaded),
    }
}

fn client(servers: Vec<SocketAddr>) -> reqwest::Result<Client> {
    hosthttp::build_with_optional_roots(|builder| {
        builder
            .no_proxy()
            .referer(false)
            .dns_resolver(Arc::new(Resolver {
                servers: servers.clone(),
            }))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .timeout(TIMEOUT)
    })
}

async fn get(
    lease: &Lease,
    url: &str,
    servers: Vec<SocketAddr>,
    report: &StepReport,
) -> Result<Downloaded> {
    // Messages leave out the URL, which can have a password.
    let what = "download the URL";
    let response = client(servers).cannot(what)?.get(url).send().await;
    let mut response = response.map_err(reqwest::Error::without_url).cannot(what)?;
    if !response.status().is_success() {
        return Err(BuildError::new(format!(
            "cannot {what}: the server answers {}",
            response.status()
        )));
    }
    let modified = response.headers().get(reqwest::header::LAST_MODIFIED);
    let modified = modified.and_then(|value| jiff::fmt::rfc2822::parse(value.to_str().ok()?).ok());
    let mtime = modified.map_or(0, |time| time.timestamp().as_second());
    let path = lease.temporary();
    let total = response.content_length();
    let mut file = File::create_new(&path).cannot(WRITE)?;
    let mut hash = Sha256::new();
    let mut size = 0;
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(reqwest::Error::without_url)
        .cannot(what)?
    {
        size += chunk.len() as u64;
        if size.max(total.unwrap_or(0)) > MAX_BYTES {
            return Err(BuildError::new(format!(
                "cannot {what}: it exceeds {} GiB",
                MAX_BYTES >> 30
            )));
        }
        hash.update(&chunk);
        file.write_all(&chunk).cannot(WRITE)?;
        report.progress(size, total);
    }
    Ok(Downloaded {
        path,
        size,
        digest: Digest::from_hash(hash.finalize().into()),
        mtime,
    })
}
