//! Inputs of a build, and their hash. A command skips a build whose hash has not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use builder_core::{ContextPath, Plan, Planned};
use oci::{Digest, Platform};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::context::{Context, Pattern, Root, Summary};
use super::{BuildRequest, Dockerfile};

/// Permission bits that differ between checkouts, because of the umask.
const UMASK_BITS: u32 = 0o022;

/// Snapshot of the files that a build reads.
pub struct ScannedContext {
    pub(super) files: Context,
    /// The outline for which the files were chosen.
    pub(super) outline: Outline,
}

/// Properties of a build that follow from its Dockerfile, without its base images.
#[derive(Clone, Debug, Default)]
pub struct Outline {
    /// Images that the build needs, as they are written.
    pub base_images: BTreeSet<String>,
    /// Configuration of the image, without what it inherits.
    pub config: Option<Value>,
    /// Paths of the contexts that the steps read. `None` if they may read all.
    pub paths: Option<BTreeSet<ContextPath>>,
}

/// Returns the configuration that the target of a plan gets.
fn planned_config(plan: &Plan) -> Option<Value> {
    // Error ignored: the build itself reports an invalid configuration.
    serde_json::from_slice(&plan.config_without_layers().ok()?).ok()
}

// === impl BuildRequest ===

impl BuildRequest {
    /// Takes a snapshot of the files that an outline reads, without those that `.dockerignore` or the patterns `excluded`
    /// match.
    ///
    /// # Errors
    /// If such a file cannot be read, or they are too large.
    pub async fn scan(&self, outline: &Outline, excluded: &[&str]) -> Result<ScannedContext> {
        let mut roots = vec![self.root("", &self.context, &self.dockerfile, outline, excluded)?];
        // `DOCKERFILE.dockerignore` applies only to the main context.
        let without_path = Dockerfile {
            path: None,
            ..self.dockerfile.clone()
        };
        for (name, path) in &self.contexts.named {
            roots.push(self.root(name, path, &without_path, outline, excluded)?);
        }

        let files = tokio::task::spawn_blocking(move || Context::scan(roots)).await??;
        Ok(ScannedContext {
            files,
            outline: outline.clone(),
        })
    }

    fn root(
        &self,
        name: &str,
        path: &Path,
        dockerfile: &Dockerfile,
        outline: &Outline,
        excluded: &[&str],
    ) -> Result<Root> {
        let is_checkout = self.contexts.is_checkout(path);
        let mut excluded = excluded.to_vec();
        excluded.extend(is_checkout.then_some("**/.git"));
        dockerfile
            .ignore_files(path)
            .iter()
            .try_for_each(|file| self.contexts.check_file(file))?;
        let rules = dockerfile.ignore_rules_with(path, &excluded)?;

        let patterns = match &outline.paths {
            Some(paths) => paths
                .iter()
                .filter(|path| path.context == name)
                .map(Pattern::new)
                .collect(),
            None => vec![Pattern::default()],
        };
        Ok(Root {
            name: name.to_owned(),
            path: path.to_owned(),
            rules,
            patterns,
            is_checkout,
        })
    }

    /// Plans the build as if its base images were empty.
    pub fn outline(&self) -> Outline {
        let (plan, base_images) = self.plan(self.pod.platform.clone().unwrap_or_default());
        let mut paths = plan.as_deref().map(Plan::context_paths);

        // A path may contain the architecture of the cluster, which is not known yet.
        if let (Some(paths), None) = (&mut paths, &self.pod.platform) {
            paths.extend(
                self.plan(Platform::linux("arm64"))
                    .0
                    .iter()
                    .flat_map(|plan| plan.context_paths()),
            );
        }
        Outline {
            base_images,
            config: plan.as_deref().and_then(planned_config),
            paths,
        }
    }

    /// Returns the plan with empty base images, and their names.
    fn plan(&self, platform: Platform) -> (Option<Box<Plan>>, BTreeSet<String>) {
        let options = self.options_for(platform);
        let empty =
            json!({"os": options.platform.os, "architecture": options.platform.architecture});
        let mut images = BTreeMap::new();
        let plan = loop {
            match builder_core::plan(&self.dockerfile.text, &options, &images) {
                Ok(Planned::NeedsImages(needed)) => {
                    images.extend(
                        needed
                            .into_iter()
                            .map(|input| (input.name, empty.to_string().into_bytes())),
                    );
                }
                Ok(Planned::Ready(plan)) => break Some(plan),
                // The build reports it, unless it is caused by the empty images.
                Err(_) => break None,
            }
        };
        (plan, images.into_keys().collect())
    }

    /// Returns a hash of the Dockerfile, the options, the files that the steps read, and `bases`: the digests of those base
    /// images that are known. It is the same in each checkout: times and what the umask removes are left out.
    ///
    /// It lacks the files that only the base images make the build read. [`super::build_scanned`] reports that.
    pub fn inputs_hash(
        &self,
        context: &ScannedContext,
        bases: &BTreeMap<String, Digest>,
    ) -> Digest {
        let options = self.options_for(self.pod.platform.clone().unwrap_or_default());
        let mut hash = Sha256::new();
        hash.update(json!([self.dockerfile.text, options, self.pod.platform, bases]).to_string());
        for Summary {
            path,
            mode,
            is_link,
            content,
        } in &context.files.summaries
        {
            hash.update(format!(
                "{path}\0{}\0{is_link}\0{content}\0",
                mode & !UMASK_BITS
            ));
        }
        Digest::from_hash(hash.finalize().into())
    }
}

// === impl Outline ===

impl Outline {
    /// Returns whether the steps read all of the main context.
    pub fn reads_all_files(&self) -> bool {
        self.paths
            .as_ref()
            .is_none_or(|paths| paths.contains(&ContextPath::whole("")))
    }
}

// === impl ScannedContext ===

impl ScannedContext {
    /// Returns whether the context has a file or directory.
    pub fn contains(&self, path: &str) -> bool {
        self.files.summaries.iter().any(|file| file.path == path)
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn request(context: &Path, text: &str) -> BuildRequest {
        BuildRequest {
            context: context.to_owned(),
            contexts: Default::default(),
            dockerfile: Dockerfile {
                name: "Dockerfile".into(),
                text: text.into(),
                path: None,
            },
            tags: Vec::new(),
            options: Default::default(),
            secrets: BTreeMap::new(),
            no_cache: false,
            pull: false,
            pod: Default::default(),
        }
    }

    /// Returns whether `change` changes the hash of a fresh checkout.
    fn changes(instructions: &str, change: impl Fn(&Path) -> std::io::Result<()>) -> bool {
        let hash = |is_changed: bool| {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("src")).unwrap();
            for name in ["src/a.py", "src2", "README"] {
                fs::write(dir.path().join(name), name).unwrap();
            }
            std::os::unix::fs::symlink("README", dir.path().join("link")).unwrap();
            if is_changed {
                change(dir.path()).unwrap();
            }
            let mut request = request(dir.path(), &format!("FROM base\n{instructions}"));
            request
                .contexts
                .named
                .insert("shared".into(), dir.path().join("src"));
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap();
            let context = runtime
                .block_on(request.scan(&request.outline(), &[]))
                .unwrap();
            request.inputs_hash(&context, &BTreeMap::new())
        };
        hash(false) != hash(true)
    }

    #[test]
    fn only_files_that_a_step_reads_change_the_hash() {
        for (instructions, file, expected) in [
            ("RUN true", "src/a.py", false),
            ("COPY src /app", "src/a.py", true),
            ("COPY ./src/*.py /app/", "src/b.py", true),
            ("COPY src /app", "src2", false),
            ("COPY . /app", "README", true),
            ("COPY link /app", "README", true),
            ("COPY s*2 /app/", "src2", true),
            ("COPY s*2 /app/", "README", false),
            ("ARG DIR=src\nCOPY $DIR /app", "README", false),
            ("ARG TARGETARCH\nCOPY $TARGETARCH* /app/", "arm64.so", true),
            ("COPY --parents **/*.py /app/", "src/a.py", true),
            ("COPY --from=shared a.py /app", "src/a.py", true),
            ("COPY --from=shared a.py /app", "src/b.py", false),
            ("FROM shared", "src/b.py", true),
            ("COPY src/../README /app", "README", true),
            ("RUN --mount=source=src,target=/s true", "src/a.py", true),
            ("RUN --mount=source=src,target=/s true", "README", false),
            ("COPY . /app\nFROM base", "README", false),
        ] {
            let found = changes(instructions, |dir| fs::write(dir.join(file), "changed"));
            assert_eq!(found, expected, "{instructions}, {file}");
        }
    }

    #[test]
    fn times_and_the_umask_do_not_change_the_hash() {
        let chmod = |mode| {
            move |dir: &Path| {
                fs::set_permissions(dir.join("src2"), fs::Permissions::from_mode(mode))
            }
        };
        assert!(!changes("COPY . .", |dir| fs::File::open(
            dir.join("src2")
        )?
        .set_modified(std::time::UNIX_EPOCH)));
        assert!(!changes("COPY . .", chmod(0o664)));
        assert!(changes("COPY . .", chmod(0o755)));
    }

    #[test]
    fn outline_has_the_base_images_and_ports() {
        let text = "FROM a AS first\nRUN x\nFROM first\nCOPY --from=b /x /x\nEXPOSE 8000";
        let outline = request(Path::new("."), text).outline();
        assert_eq!(Vec::from_iter(outline.base_images), ["a", "b"]);
        assert_eq!(
            outline.config.unwrap()["config"]["ExposedPorts"],
            json!({"8000/tcp": {}})
        );
    }
}
