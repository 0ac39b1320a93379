//! Deployments and Services in the proportions of the load test of Kubernetes' ClusterLoader2.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;

use crate::load::{self, Request};
use crate::server::Server;
use crate::target::Target;
use crate::tracker::Tracker;
use crate::{objects, retry};

const PODS_PER_NAMESPACE: usize = 3000;
/// Replicas of large and medium Deployments. Each size has a quarter of the pods.
const LARGER_SIZES: [usize; 2] = [250, 30];
/// Replicas of small Deployments, which have the other pods.
const SMALL_SIZE: usize = 5;
/// Maximum time from the last ready pod until the Deployments of a namespace report all of theirs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(300);

/// Namespace of the workload.
pub struct Namespace {
    name: String,
    /// Replicas of each Deployment. Every second one has a Service.
    replicas: Vec<usize>,
}

/// Returns the name of a namespace.
pub fn namespace_name(index: usize) -> String {
    format!("load-{index}")
}

/// Distributes pods among namespaces and Deployments.
pub fn plan(pods: usize) -> Vec<Namespace> {
    let namespace = |index: usize| {
        let pods = PODS_PER_NAMESPACE.min(pods - index * PODS_PER_NAMESPACE);
        let mut replicas = LARGER_SIZES
            .map(|size| vec![size; pods / 4 / size])
            .concat();
        let rest = pods - replicas.iter().sum::<usize>();
        replicas.extend(
            (0..rest)
                .step_by(SMALL_SIZE)
                .map(|start| SMALL_SIZE.min(rest - start)),
        );
        Namespace {
            name: namespace_name(index),
            replicas,
        }
    };
    (0..pods.div_ceil(PODS_PER_NAMESPACE))
        .map(namespace)
        .collect()
}

/// Returns the numbers of objects as text.
pub fn describe(namespaces: &[Namespace]) -> String {
    let deployments: usize = namespaces.iter().map(|one| one.replicas.len()).sum();
    let services: usize = namespaces
        .iter()
        .map(|one| one.replicas.len().div_ceil(2))
        .sum();
    format!(
        "{} namespaces, {deployments} Deployments, {services} Services",
        namespaces.len()
    )
}

/// Creates all objects, and waits until their pods are ready. The pods of at most two namespaces start at a time, so that
/// the server is always busy, and its backlog is the same in clusters of any size.
pub async fn create(server: &Server, namespaces: &[Namespace], pods: &mut Tracker) -> Result<()> {
    let target = &server.target;
    let started = Instant::now();
    let cpu_before = server.cpu_seconds();
    let mut requested = 0;
    for Namespace { name, replicas } in namespaces {
        let mut connection = target.connect().await?;
        objects::create_namespace(&mut connection, name).await?;
        objects::create_settings(&mut connection, name).await?;
        let mut posts: Vec<(String, Bytes)> = Vec::new();
        for (index, replicas) in replicas.iter().enumerate() {
            let app = format!("app-{index}");
            if index % 2 == 0 {
                posts.push((
                    objects::core(name, "services"),
                    objects::service(&app).to_string().into(),
                ));
            }
            posts.push((
                objects::deployments(name),
                objects::deployment(&app, *replicas).to_string().into(),
            ));
        }
        let count = posts.len() as u64;
        let request: Request = Arc::new(move |number| {
            let (path, body) = posts[number as usize].clone();
            (Method::POST, path, body)
        });
        load::run(target, 8, count, request).await?;
        pods.wait_for(requested).await?;
        requested += replicas.iter().sum::<usize>();
        let cpu = server.cpu_seconds() - cpu_before;
        let memory = server.memory()?.pss;
        let seconds = started.elapsed().as_secs();
        let ready = pods.count();
        eprintln!(
            "{seconds} s: {ready} of {requested} pods are ready; server: {cpu:.1} s of CPU, {memory:.0} MB"
        );
    }
    pods.wait_for(requested).await
}

/// Waits until the status of each Deployment has all its replicas, so that the controllers' work is part of the result.
pub async fn wait_until_available(target: &Target, namespaces: &[Namespace]) -> Result<()> {
    for Namespace { name, replicas } in namespaces {
        retry::within(STATUS_TIMEOUT, async || {
            let list = target
                .connect()
                .await?
                .get(&objects::deployments(name))
                .await?;
            let all = list["items"].as_array().into_iter().flatten();
            let available = all
                .filter(|deployment| objects::is_rolled_out(deployment))
                .count();
            if available < replicas.len() {
                // Frequent lists would add to the CPU time of the server.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            ensure!(
                available == replicas.len(),
                "only {available} Deployments in {name} are available"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_has_exactly_the_requested_pods() {
        for pods in [1, 7, 2999, 3001, 150_000] {
            assert_eq!(
                plan(pods)
                    .iter()
                    .flat_map(|one| &one.replicas)
                    .sum::<usize>(),
                pods
            );
        }
        assert_eq!(
            describe(&plan(150_000)),
            "50 namespaces, 16400 Deployments, 8200 Services"
        );
    }
}
