//! Requests to the volume of a project directory.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::quantity::Quantity;
use api_typed::app::AppObjects;
use api_typed::object::Object as _;
use api_typed::storage::{requested_bytes, volume_name};
use directory_core::{Change, Current, Layout, Request, Tree, Version};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use kubectl::report;
use serde::de::DeserializeOwned;
use serde_json::json;
use volume_files::{FilesPod, Operation, claims};

use crate::cluster::Target;
use crate::local_files::LocalFiles;

/// Size of a volume for each of its inodes.
const BYTES_PER_FILE: u64 = 16 << 10;
/// Number of seconds to wait for the expansion of a volume that is in use.
const EXPANSION_SECONDS: u32 = 30;

/// A claim with a pod that answers requests.
pub struct Volume {
    pod: FilesPod,
    claim: String,
    layout: Layout,
}

/// Returns the pod template of a service that mounts a claim. A service that limits its nodes is
/// preferred, because the other services can follow it.
pub fn service(objects: &AppObjects<'_>, claim: &str) -> Option<PodTemplateSpec> {
    let users = objects.pod_owners().iter().filter(|owner| {
        owner
            .inputs()
            .iter()
            .any(|id| id.is_claim() && id.name == claim)
    });
    let strictest = users.max_by_key(|owner| {
        let spec = owner.pod_spec()?;
        let has_affinity = spec
            .affinity
            .as_ref()
            .is_some_and(|affinity| affinity.node_affinity.is_some());
        Some((spec.node_selector.iter().flatten().count(), has_affinity))
    });
    strictest.map(|owner| owner.template().clone())
}

/// Creates or expands a claim, so that it has room for the files of a version.
///
/// # Errors
/// If the server refuses that.
pub async fn make_room(
    target: &Target,
    entry: &PersistentVolumeClaim,
    version: &Version,
) -> Result<()> {
    let Target {
        client, namespace, ..
    } = target;
    let name = entry.name();
    let bytes: u64 = version.changes.iter().filter_map(Change::upload_size).sum();
    let needed = bytes + BYTES_PER_FILE * version.changes.len() as u64;
    let Some(claim) = claims::find(client, namespace, name).await? else {
        return claims::create(client, namespace, entry, needed).await;
    };

    // Automatic expansion keeps more than a quarter of a volume free.
    let size = requested_bytes(&claim).unsigned_abs();
    let is_used = !claims::users(client, namespace, name).await?.is_empty();
    let is_first_upload = !is_used && version.parent == directory_core::NO_VERSION;
    let fits =
        needed <= size / 4 || (is_first_upload && claims::larger_request(&claim, needed).is_none());
    if fits || volume_name(&claim).is_none() {
        return Ok(());
    }
    let gibibytes = (size + needed * 3 / 2).div_ceil(1 << 30);
    let patch = json!({"spec": {"resources": {"requests": {"storage": format!("{gibibytes}Gi")}}}});
    claims::patch(client, namespace, name, patch).await?;
    if !is_used {
        // The volume grows when it is mounted.
        return Ok(());
    }

    for _ in 0..EXPANSION_SECONDS {
        let claim = claims::find(client, namespace, name).await?;
        let capacity = claim.and_then(|claim| claim.status?.capacity?.remove("storage"));
        if let Some(capacity) = capacity
            && capacity.0.parse::<Quantity>()?.value().unsigned_abs() > size
        {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    report!(
        "warning: the claim {name} has not grown yet; see `orlop why pvc/{name} -n {namespace}`"
    );
    Ok(())
}

// === impl Volume ===

impl Volume {
    /// Starts the pod.
    ///
    /// # Errors
    /// If the pod does not start.
    pub async fn open(
        target: &Target,
        claim: &str,
        layout: Layout,
        service: Option<&PodTemplateSpec>,
    ) -> Result<Self> {
        let pod = FilesPod::start(&target.client, &target.namespace, &[claim], service).await?;
        Ok(Self {
            pod,
            claim: claim.to_owned(),
            layout,
        })
    }

    /// Ends the pod.
    pub async fn close(self) {
        self.pod.close().await;
    }

    /// Returns the version that the live files have.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn current(&self) -> Result<Current> {
        self.request(Request::Current, |_| Ok(())).await
    }

    /// Describes the live files that exist at some paths.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn observe(&self, paths: &BTreeSet<String>) -> Result<Tree> {
        let paths = serde_json::to_vec(paths)?;
        self.request(Request::Observe, move |input| input.write_all(&paths))
            .await
    }

    /// Stores a version, with the files that an earlier attempt has not stored.
    ///
    /// # Errors
    /// If a request fails, or a file has changed since the comparison.
    pub async fn upload(
        &self,
        id: &str,
        version: &Version,
        files: &LocalFiles,
        is_unused: bool,
    ) -> Result<()> {
        let encoded = serde_json::to_vec(version)?;
        let missing: Vec<usize> = self
            .request(Request::Begin(id.to_owned()), move |input| {
                input.write_all(&encoded)
            })
            .await?;

        let mut sources = Vec::new();
        for position in &missing {
            let change = version.changes.get(*position);
            let source =
                change.and_then(|change| Some((files.file(&change.path), change.upload_size()?)));
            sources.push(source.context("the volume asked for a file that has not changed")?);
        }
        let request = Request::Upload {
            id: id.to_owned(),
            is_unused,
        };
        self.request(request, move |input| {
            writeln!(input, "{}", json!(missing))?;
            for (path, size) in sources {
                let file = File::open(&path).map_err(|error| {
                    io::Error::other(format!("cannot read {}: {error}", path.display()))
                })?;
                io::copy(&mut file.take(size), input)?;
            }
            Ok(())
        })
        .await
    }

    async fn request<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
        send: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Result<T> {
        let operation = Operation::Directory(self.layout, request);
        self.pod
            .run(&self.claim, &operation, send, |output| {
                Ok(serde_json::from_reader(io::BufReader::new(output))?)
            })
            .await
    }
}
