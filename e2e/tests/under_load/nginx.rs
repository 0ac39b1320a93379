//! Compares Ingresses that have annotations of ingress-nginx with nginx. The cases are in `e2e/nginx`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary;
use e2e::cluster::ClusterDir;
use nix::sys::signal::Signal;

pub fn compare() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let cluster = dir.start()?;
    let status = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/nginx/compare.py"))
        .arg(binary::path()?)
        .env("KUBECONFIG", cluster.kubeconfig())
        .status()
        .context("starting python3")?;
    ensure!(status.success(), "Orlop and nginx differ");
    cluster.stop(Signal::SIGTERM)
}
