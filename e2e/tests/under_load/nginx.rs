//! Compares Ingresses that have annotations of ingress-nginx with nginx, and uses them with oauth2-proxy. The
//! scripts are in `e2e/nginx`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary;
use e2e::cluster::ClusterDir;
use nix::sys::signal::Signal;

pub fn compare() -> Result<()> {
    run_script("compare.py")
}

pub fn oauth2_proxy() -> Result<()> {
    run_script("oauth2_proxy.py")
}

fn run_script(name: &str) -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let cluster = dir.start()?;
    let status = Command::new("python3")
        .arg(format!("{}/nginx/{name}", env!("CARGO_MANIFEST_DIR")))
        .arg(binary::path()?)
        .env("KUBECONFIG", cluster.kubeconfig())
        .status()
        .context("starting python3")?;
    ensure!(status.success(), "{name} has failed");
    cluster.stop(Signal::SIGTERM)
}
