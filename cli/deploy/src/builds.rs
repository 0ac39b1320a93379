//! Builds the images whose inputs have changed.
//!
//! Each image is tagged with the hash of its inputs. So every checkout finds it, and needs no
//! build.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, Result, ensure};
use api::json::fields::{items, text};
use futures::stream::{FuturesUnordered, StreamExt as _};
use image_commands::build::{BuildRequest, Outline, ProgressMode, ScannedContext};
use image_commands::lookup;
use image_repository::Repository;
use kubectl::report;
use oci::{Digest, ImageName, Reference};
use registry_core::Image;
use serde_json::Value;

use crate::cluster::Target;

/// Start of the tags with the hash of a build's inputs.
const TAG_PREFIX: &str = "inputs-";
/// Number of such tags that a repository keeps. The images of revisions are kept without a tag.
const KEPT_TAGS: usize = 3;
/// Maximum number of builds at the same time.
const PARALLEL_BUILDS: usize = 4;

/// An image that an application builds.
pub struct Build {
    /// Services that use it, for messages.
    pub label: String,
    /// For each reference by which the application uses the image, its repository. At least one.
    /// These get no tag such as `latest`, which would hide the public image with the name of a
    /// service.
    pub repositories: BTreeMap<String, ImageName>,
    /// Request for the build. Its tags are further names. Its named contexts can be references of
    /// other builds.
    pub request: BuildRequest,
}

/// A build with the files of its context.
struct Scanned {
    build: Build,
    context: Rc<ScannedContext>,
    outline: Outline,
    /// The image, once it is found or built.
    digest: Option<Digest>,
}

/// A build whose inputs are all known.
struct Runnable {
    request: BuildRequest,
    /// The repositories, with the tag of the inputs.
    hashed: Vec<ImageName>,
}

/// The builds of a deployment.
pub struct Builds(Vec<Scanned>);

/// Returns the tags with hashes that a repository no longer needs once it has the tag `current`.
fn outdated_tags<'a>(image: &'a Image, current: &str) -> Vec<&'a String> {
    let tags = image
        .status
        .tags
        .iter()
        .filter(|(tag, _)| tag.starts_with(TAG_PREFIX) && *tag != current);
    let mut tags: Vec<_> = tags
        .map(|(tag, digest)| {
            (
                image
                    .status
                    .manifests
                    .get(digest)
                    .map(|manifest| manifest.push_time),
                tag,
            )
        })
        .collect();
    tags.sort();
    tags.into_iter()
        .rev()
        .skip(KEPT_TAGS - 1)
        .map(|(_, tag)| tag)
        .collect()
}

// === impl Builds ===

impl Builds {
    /// Checks the Dockerfiles, and reads each context once, without the files that the patterns
    /// `excluded` match.
    pub async fn scan(builds: Vec<Build>, excluded: &[&str]) -> Result<Self> {
        let mut contexts: BTreeMap<_, Rc<ScannedContext>> = BTreeMap::new();
        let mut scanned = Vec::new();
        for build in builds {
            let request = &build.request;
            let failed = || format!("cannot build {}", build.label);
            request.check().with_context(failed)?;

            // Builds that read the same files share one scan.
            let outline = request.outline();
            let directories = (request.context.clone(), request.contexts.named.clone());
            let key = (
                directories,
                request.dockerfile.path.clone(),
                outline.paths.clone(),
            );
            let context = match contexts.get(&key) {
                Some(context) => context.clone(),
                None => Rc::new(
                    request
                        .scan(&outline, excluded)
                        .await
                        .with_context(failed)?,
                ),
            };
            contexts.insert(key, context.clone());
            scanned.push(Scanned {
                outline,
                build,
                context,
                digest: None,
            });
        }

        Ok(Self(scanned))
    }

    /// Looks for the results among the Images of the namespace.
    pub fn find(&mut self, images: &[Image]) {
        // Each round finds the builds that use the results of the round before.
        for index in (0..self.0.len()).cycle().take(self.0.len().pow(2)) {
            let request = &self.0[index].build.request;
            if self.0[index].digest.is_none() && !request.no_cache && !request.pull {
                let hashed = self
                    .runnable(index, images)
                    .map(|runnable| runnable.hashed)
                    .unwrap_or_default();
                self.0[index].digest = hashed.iter().find_map(|name| lookup::find(images, name));
            }
        }
    }

    /// Returns the labels of the builds that must run.
    pub fn pending(&self) -> Vec<&str> {
        self.0
            .iter()
            .filter(|scanned| scanned.digest.is_none())
            .map(|scanned| scanned.build.label.as_str())
            .collect()
    }

    /// Returns the base images of the builds that must run.
    pub fn pending_bases(&self) -> Vec<String> {
        let pending = self
            .0
            .iter()
            .filter(|scanned| scanned.digest.is_none() && !scanned.build.request.pull);
        pending
            .flat_map(|scanned| scanned.outline.base_images.iter().cloned())
            .collect()
    }

    /// Returns each reference with its repository, which has the digest if that is known, and the
    /// outline of its build.
    pub fn results(&self) -> impl Iterator<Item = (&String, ImageName, &Outline)> {
        self.0.iter().flat_map(|scanned| {
            let repositories = scanned.build.repositories.iter();
            repositories.map(|(key, name)| {
                (
                    key,
                    ImageName {
                        digest: scanned.digest.clone(),
                        ..name.clone()
                    },
                    &scanned.outline,
                )
            })
        })
    }

    /// Runs the builds that were not found, each as soon as the builds that it uses have ended. The
    /// first failure ends all. Returns the names of their Builds.
    pub async fn run(
        &mut self,
        target: &Target,
        images: &[Image],
        mode: ProgressMode,
    ) -> Result<Vec<String>> {
        for index in 0..self.0.len() {
            if let Some((digest, runnable)) = self.0[index]
                .digest
                .as_ref()
                .zip(self.runnable(index, images))
            {
                runnable.add_missing_names(target, images, digest).await?;
            }
        }

        // Run the other builds in parallel, each as soon as the images that it uses exist.
        let mut waiting: Vec<usize> = (0..self.0.len())
            .filter(|index| self.0[*index].digest.is_none())
            .collect();
        let has_several = waiting.len() > 1;
        let mut tags = Vec::new();
        let mut running = FuturesUnordered::new();
        loop {
            waiting.retain(|&index| {
                if running.len() >= PARALLEL_BUILDS {
                    return true;
                }
                let Some(runnable) = self.runnable(index, images) else {
                    return true;
                };
                let Scanned {
                    build,
                    context,
                    outline,
                    ..
                } = &self.0[index];
                let label = build.label.clone();
                let context = context.clone();
                announce(&label, &context, outline.reads_all_files(), mode);
                tags.extend(runnable.hashed.first().map(ToString::to_string));
                running.push(async move {
                    let prefix = has_several.then_some(label.as_str());
                    let built = runnable.run(target, images, &context, mode, prefix).await;
                    (
                        index,
                        built.with_context(|| format!("cannot build {label}")),
                    )
                });
                false
            });

            let Some((index, digest)) = running.next().await else {
                break;
            };
            self.0[index].digest = Some(digest?);
        }

        ensure!(
            waiting.is_empty(),
            "the builds of {} use each other's images",
            self.pending().join(" and ")
        );
        Ok(build_names(target, &tags).await)
    }

    /// Returns a build with the digests of the other builds that it uses, or `None` while one of
    /// them is unknown.
    fn runnable(&self, index: usize, images: &[Image]) -> Option<Runnable> {
        let Scanned {
            build,
            context,
            outline,
            ..
        } = &self.0[index];
        let mut request = build.request.clone();

        // Pin the images of other builds that this one uses. Without their digests, it must wait.
        for image in request.options.named_contexts.values_mut() {
            if let Some((_, name, _)) = self.results().find(|(reference, ..)| *reference == image) {
                name.digest.as_ref()?;
                *image = name.to_string();
            }
        }

        let namespace = &build.repositories.values().next()?.namespace;
        let bases = outline.base_images.iter().filter_map(|base| {
            let mut name = ImageName::parse_short(base, namespace).ok()?;
            name.tag = Some(name.tag_or_default().to_owned());
            // An image that is built on its own tag would never be up to date.
            if request.tags.contains(&name.to_string()) {
                return None;
            }
            Some((base.clone(), lookup::find(images, &name)?))
        });

        // Derive the tag from a hash of all inputs.
        let hash = request.inputs_hash(context, &bases.collect());
        let tag = Some(format!("{TAG_PREFIX}{}", &hash.hex()[..32]));

        let mut hashed: Vec<_> = build
            .repositories
            .values()
            .map(|name| ImageName {
                tag: tag.clone(),
                ..name.clone()
            })
            .collect();
        hashed.sort();
        hashed.dedup();
        Some(Runnable { request, hashed })
    }
}

/// Returns the name of the newest Build for each tag. A failure is only a warning, because the
/// images exist.
async fn build_names(target: &Target, tags: &[String]) -> Vec<String> {
    if tags.is_empty() {
        return Vec::new();
    }

    let path = format!(
        "/apis/{}/namespaces/{}/builds",
        registry_core::API_VERSION,
        target.namespace
    );
    let list = target
        .client
        .get_path::<Value>(&path)
        .await
        .unwrap_or_else(|error| {
            report!("warning: cannot list the Builds, so the revision does not name them: {error}");
            Value::Null
        });

    let newest = |tag: &String| {
        let own = items(&list["items"]).iter().filter(|build| {
            items(&build["spec"]["tags"])
                .iter()
                .any(|other| other == tag)
        });
        let build = own.max_by_key(|&build| text(&build["metadata"]["creationTimestamp"]))?;
        Some(text(&build["metadata"]["name"]).to_owned())
    };
    tags.iter().filter_map(newest).collect()
}

fn announce(label: &str, context: &ScannedContext, reads_all_files: bool, mode: ProgressMode) {
    if mode != ProgressMode::Quiet {
        report!("Building {label}");
    }
    for (path, harm) in [
        (".git", "each commit and each checkout builds again"),
        (".env", "the image can contain it"),
    ] {
        if reads_all_files && context.contains(path) {
            report!(
                "warning: the build of {label} reads {path}, so {harm}; add it to .dockerignore"
            );
        }
    }
}

// === impl Runnable ===

impl Runnable {
    /// Runs the build.
    async fn run(
        mut self,
        target: &Target,
        images: &[Image],
        context: &ScannedContext,
        mode: ProgressMode,
        label: Option<&str>,
    ) -> Result<Digest> {
        let client = &target.client;
        self.request
            .tags
            .splice(..0, self.hashed.iter().map(ToString::to_string));
        let build = image_commands::build::build_scanned(
            client,
            &target.namespace,
            &self.request,
            context,
            mode,
            label,
        );
        let (built, lacks_files) = build.await?;

        for name in &self.hashed {
            let repository = Repository::in_cluster(client, name);
            let tag = name.tag_or_default();
            if lacks_files {
                // Asking for the manifest starts its grace period. Without a tag, it could be
                // pruned before the App names it.
                repository.has_blob(&built.digest).await?;
                // The hash lacks files that a base image has made the build read, so it must not
                // prevent a build.
                repository
                    .delete_manifest(&Reference::Tag(tag.to_owned()))
                    .await?;
            }

            let image = images
                .iter()
                .find(|image| image.spec.repository == name.repository);
            for tag in image
                .map(|image| outdated_tags(image, tag))
                .unwrap_or_default()
            {
                if let Err(error) = repository
                    .delete_manifest(&Reference::Tag(tag.clone()))
                    .await
                {
                    report!(
                        "warning: cannot remove the outdated tag {}:{tag}: {error:#}",
                        name.repository
                    );
                }
            }
        }

        Ok(built.digest)
    }

    /// Gives an image that was found all names of the build, such as the name of a service that was
    /// added.
    async fn add_missing_names(
        &self,
        target: &Target,
        images: &[Image],
        digest: &Digest,
    ) -> Result<()> {
        let has_image = |name: &&ImageName| lookup::find(images, name).as_ref() == Some(digest);
        let Some(source) = self.hashed.iter().find(has_image) else {
            return Ok(());
        };

        let further: Vec<ImageName> = self
            .request
            .tags
            .iter()
            .map(|tag| tag.parse())
            .collect::<Result<_, _>>()?;
        for name in self
            .hashed
            .iter()
            .chain(&further)
            .filter(|name| !has_image(name))
        {
            let copied = lookup::copy_in_cluster(&target.client, source, name).await;
            copied.with_context(|| format!("cannot tag {name}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use image_commands::build::Dockerfile;
    use serde_json::json;

    use super::*;

    /// Returns a repository with one image for each tag, in the order in which they were pushed.
    fn image(repository: &str, tags: &[&str]) -> Image {
        let mut status = json!({});
        for (second, tag) in tags.iter().enumerate() {
            let digest = Digest::of(tag.as_bytes());
            let time = format!("2026-01-01T00:00:0{second}Z");
            status["tags"][*tag] = json!(digest);
            status["manifests"][digest.as_str()] =
                json!({"mediaType": "", "size": 1, "pushTime": time});
            status["blobs"][digest.as_str()] =
                json!({"size": 1, "linkTime": time, "holders": ["node"]});
        }
        let empty = Image::new(&ImageName::new("shop", repository).unwrap());
        Image {
            status: serde_json::from_value(status).unwrap(),
            ..empty
        }
    }

    fn build(name: &str, text: &str, context: &std::path::Path) -> Build {
        let mut request = BuildRequest {
            context: context.to_owned(),
            contexts: Default::default(),
            dockerfile: Dockerfile {
                name: name.into(),
                text: text.into(),
                path: None,
            },
            tags: Vec::new(),
            options: Default::default(),
            secrets: BTreeMap::new(),
            no_cache: false,
            pull: false,
            pod: Default::default(),
        };
        if name == "web" {
            request
                .options
                .named_contexts
                .insert("other".into(), "reference-of-base".into());
        }
        let repositories = BTreeMap::from([(
            format!("reference-of-{name}"),
            ImageName::new("shop", name).unwrap(),
        )]);
        Build {
            label: name.into(),
            repositories,
            request,
        }
    }

    #[tokio::test]
    async fn build_is_needed_if_it_or_an_image_that_it_uses_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let find = async |images: &[Image], no_cache: bool| {
            let mut all = vec![
                build("web", "FROM other", dir.path()),
                build("base", "FROM debian:12", dir.path()),
            ];
            all[0].request.no_cache = no_cache;
            let mut builds = Builds::scan(all, &[]).await.unwrap();
            builds.find(images);
            builds
        };
        let mut images = vec![image("debian", &["12"])];
        assert!(find(&images, false).await.runnable(0, &images).is_none());
        for (index, pending) in [(1, vec!["web", "base"]), (0, vec!["web"])] {
            let builds = find(&images, false).await;
            assert_eq!(builds.pending(), pending);
            let name = builds.runnable(index, &images).unwrap().hashed.remove(0);
            images.push(image(&name.repository, &[name.tag_or_default()]));
        }
        assert!(find(&images, false).await.pending().is_empty());
        assert_eq!(find(&images, true).await.pending(), ["web"]);
        let mut lost = images.clone();
        for blob in lost[2].status.blobs.values_mut() {
            blob.holders.clear();
        }
        assert_eq!(find(&lost, false).await.pending(), ["web"]);
        images[0] = image("debian", &["13"]);
        images[0].status.tags.insert("12".into(), Digest::of(b"13"));
        assert_eq!(find(&images, false).await.pending(), ["web", "base"]);
    }

    #[test]
    fn only_the_newest_hashes_are_kept() {
        let image = image(
            "web",
            &[
                "inputs-e", "v1", "inputs-d", "inputs-c", "inputs-b", "inputs-a",
            ],
        );
        assert_eq!(outdated_tags(&image, "inputs-d"), ["inputs-c", "inputs-e"]);
    }
}
