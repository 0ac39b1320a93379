//! Builds images with `orlop build`, runs them, and looks at what builds keep on nodes.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::kubectl::Kubectl;
use crate::leak_check::HostResources;
use crate::wait::eventually;
use crate::{binary, image};

/// A namespace with the image `base:v1`, which has an [`image::shell_layer`], and a context for builds in it.
pub struct Project {
    /// kubectl with the namespace.
    pub kubectl: Kubectl,
    /// `orlop` with the namespace.
    pub orlop: Kubectl,
    /// Value of the secret `token`, which every build gets.
    pub secret: String,
    folder: TempDir,
    data_dir: PathBuf,
}

/// Result of a successful build.
#[derive(Debug)]
pub struct Built {
    /// Digest of the manifest.
    pub digest: String,
    /// Number of bytes of the context that were sent.
    pub sent_bytes: u64,
    /// The progress, in the plain format.
    pub log: String,
}

/// A build whose `RUN` step does not end. Dropping it kills its client.
pub struct EndlessBuild<'a> {
    project: &'a Project,
    client: Child,
    node_dir: PathBuf,
    /// ID of the step's container.
    container: String,
}

/// Returns random bytes, which cannot be compressed.
///
/// # Errors
/// If the kernel does not provide them.
pub fn noise(length: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Returns a pod that runs a script on a node.
pub fn pod(name: &str, image: &str, node: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": image, "command": ["/bin/sh", "-ec", script]}],
        },
    })
}

/// Returns the sorted names in a directory. A missing one has none.
pub fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

// === impl Project ===

impl Project {
    /// Loads the base image into the namespace of `kubectl`.
    ///
    /// # Errors
    /// If the image cannot be made or loaded.
    pub fn new(cluster: &Cluster, kubectl: &Kubectl, more_programs: &[&str]) -> Result<Project> {
        let project = Project {
            kubectl: kubectl.clone(),
            orlop: kubectl.with_program(binary::path()?),
            secret: hex::encode(noise(16)?),
            folder: tempfile::Builder::new()
                .prefix("orlop-e2e-build-")
                .tempdir()?,
            data_dir: cluster
                .kubeconfig()
                .parent()
                .context("no data directory")?
                .to_owned(),
        };
        fs::create_dir(project.path("context"))?;
        fs::write(project.path("token"), &project.secret)?;
        image::pack_shell(
            "base:v1",
            more_programs,
            Path::new(&project.path("base.tar")),
        )?;
        project
            .orlop
            .ok(&["image", "load", &project.path("base.tar")])?;
        Ok(project)
    }

    /// Returns the path of a file in the project's temporary folder. The context is its directory `context`.
    pub fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_string_lossy().into_owned()
    }

    /// Returns the full name of an image of the namespace.
    pub fn image(&self, name: &str) -> String {
        format!("cluster.local/{}/{name}", self.kubectl.namespace())
    }

    /// Writes a file of the context.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = PathBuf::from(self.path(&format!("context/{name}")));
        fs::create_dir_all(path.parent().context("no parent")?)?;
        Ok(fs::write(path, content)?)
    }

    /// Writes the Dockerfile. `@base` in it stands for the base image.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn dockerfile(&self, text: &str) -> Result<()> {
        self.write("Dockerfile", text.replace("@base", &self.image("base:v1")))
    }

    /// Builds the context as `app:v1` on a node.
    ///
    /// # Errors
    /// If the build fails.
    pub fn build(&self, node: &str, flags: &[&str]) -> Result<Built> {
        let output = self.command(node, flags).output()?;
        let log = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "the build has failed:\n{log}");
        let result: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(result["names"] == json!([self.image("app:v1")]), "{result}");
        let digest = result["digest"].as_str().context("no digest")?.to_owned();
        Ok(Built {
            digest,
            sent_bytes: result["sentBytes"].as_u64().context("no sentBytes")?,
            log,
        })
    }

    /// Runs a build that must fail with these texts in its messages.
    ///
    /// # Errors
    /// If it ends otherwise.
    pub fn build_fails(&self, node: &str, flags: &[&str], texts: &[&str]) -> Result<()> {
        let output = self.command(node, flags).output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(1) && output.stdout.is_empty(),
            "{}:\n{log}",
            output.status
        );
        for text in texts {
            ensure!(log.contains(text), "no {text:?} in:\n{log}");
        }
        Ok(())
    }

    /// Starts a build with mounts of all kinds, and waits until its `RUN` step runs. No other build may use the node.
    ///
    /// # Errors
    /// If the step does not start.
    pub fn start_endless_build(&self, node: &str) -> Result<EndlessBuild<'_>> {
        let marker = format!("started-in-{}", self.kubectl.namespace());
        self.dockerfile(&format!(
            "FROM @base\nRUN --mount=type=secret,id=token --mount=type=secret,id=token,env=TOKEN \
             --mount=type=tmpfs,target=/scratch --mount=type=bind,target=/context --mount=type=cache,target=/cache \
             --mount=type=bind,from=@base,target=/base echo > /{marker} && sleep 600\n"
        ))?;
        let log = self.path("endless.log");
        let client = self
            .command(node, &[])
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        let node_dir = self.data_dir.join("nodes").join(node);
        let mut build = EndlessBuild {
            project: self,
            client,
            node_dir,
            container: String::new(),
        };
        let containers = build.containers_dir();
        build.container = eventually("the step runs", || {
            let has_marker = |id: &String| containers.join(id).join("upper").join(&marker).exists();
            names_in(&containers)
                .into_iter()
                .find(has_marker)
                .context(fs::read_to_string(&log)?)
        })?;
        ensure!(
            !build.host_resources()?.is_empty(),
            "the check for leaks does not see the running step"
        );
        ensure!(
            !build.temporary_files().is_empty(),
            "the check for leaks does not see the temporary files"
        );
        Ok(build)
    }

    /// Runs a script in an image of the namespace on a node, and returns its output.
    ///
    /// # Errors
    /// If the pod does not succeed.
    pub fn run(&self, image: &str, node: &str, script: &str) -> Result<String> {
        let name = format!("run-{}", hex::encode(noise(4)?));
        self.kubectl
            .apply(&pod(&name, &self.image(image), node, script).to_string())?;
        let log = self.kubectl.log_of_finished(&name);
        let object = format!("pod/{name}");
        let log =
            log.with_context(|| self.kubectl.path(&object, "{.status}").unwrap_or_default())?;
        ensure!(
            self.kubectl.path(&object, "{.status.phase}")? == "Succeeded",
            "the script has failed:\n{log}"
        );
        Ok(log)
    }

    /// Checks that no file below the cluster's data directory has the secret. Mounted file systems, which are in memory
    /// or belong to pods, are left out. The layers of builds are searched where their cache has them uncompressed.
    ///
    /// # Errors
    /// If a file has it.
    pub fn check_secret_is_on_no_disk(&self) -> Result<()> {
        let control = self
            .data_dir
            .join(format!("control-{}", self.kubectl.namespace()));
        fs::write(&control, format!("\0{}\0", self.secret))?;
        // Its exit status means nothing: files disappear during the search.
        let output = Command::new("find")
            .arg(&self.data_dir)
            .args([
                "-xdev",
                "-type",
                "f",
                "-exec",
                "grep",
                "-lFf",
                &self.path("token"),
                "{}",
                "+",
            ])
            .env("LC_ALL", "C")
            .output()?;
        fs::remove_file(&control)?;
        let found = String::from_utf8_lossy(&output.stdout);
        ensure!(
            Path::new(found.trim()) == control,
            "only {} should have the secret:\n{found}",
            control.display()
        );
        Ok(())
    }

    fn command(&self, node: &str, flags: &[&str]) -> Command {
        let secret = format!("id=token,src={}", self.path("token"));
        let mut command =
            self.orlop
                .command(&["build", "--tag=app:v1", "--node", node, "--secret", &secret]);
        command
            .args(["--progress=plain", "--output=json"])
            .args(flags)
            .arg(self.path("context"));
        command.env_remove("SOURCE_DATE_EPOCH").stdin(Stdio::null());
        command
    }
}

// === impl EndlessBuild ===

impl EndlessBuild<'_> {
    /// Kills the client with SIGKILL.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn kill_client(&mut self) -> Result<()> {
        Ok(self.client.kill()?)
    }

    /// Waits until the client has exited, the Build has a phase, and nothing else of it is left.
    ///
    /// # Errors
    /// If something remains.
    pub fn expect_end(mut self, phase: &str) -> Result<ExitStatus> {
        let kubectl = &self.project.kubectl;
        let status = eventually("the client exits", || {
            self.client.try_wait()?.context("it is running")
        })?;
        kubectl.until("builds.orlop.dev", "{.items[*].status.phase}", phase)?;
        kubectl.until("pods", "{.items[*].metadata.name}", "")?;
        eventually("nothing of the build is left on its node", || {
            let dir = self.containers_dir().join(&self.container);
            ensure!(!dir.exists(), "{} exists", dir.display());
            let left = [self.host_resources()?, self.temporary_files()].concat();
            ensure!(left.is_empty(), "{left:#?}");
            Ok(())
        })?;
        ensure!(
            kubectl.ok(&["get", "images.orlop.dev", "-o", "name"])? == "image.orlop.dev/base\n"
        );
        Ok(status)
    }

    fn containers_dir(&self) -> PathBuf {
        self.node_dir.join("containers")
    }

    /// Returns the mounts, processes and cgroups of the step.
    fn host_resources(&self) -> Result<Vec<String>> {
        let all = HostResources::take(&[&self.container])?.to_string();
        let is_marked =
            |line: &&str| line.contains(&self.container) || line.trim().starts_with("process ");
        Ok(all.lines().filter(is_marked).map(str::to_owned).collect())
    }

    fn temporary_files(&self) -> Vec<String> {
        names_in(&self.node_dir.join("builds/tmp"))
    }
}

impl Drop for EndlessBuild<'_> {
    fn drop(&mut self) {
        // The client has usually exited.
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}
