//! Node with a fake pod, and a client for it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use build_protocol::{
    Entry, EntryKind, Event, Failure, FrameReader, MAX_CHUNK_BYTES, Request, Start,
    encode_directory, write_frame,
};
use builder_core::BuildOptions;
use bytes::Bytes;
use cri::build::{BuildPod, StepConfig, StepExit, StepMountSource};
use cri::{AuthConfig, IdMapping, RuntimeError};
use futures::SinkExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use image_store::{BlobStore, ImageStore, ImageStoreConfig};
use oci::{Digest, Manifest, Platform};
use parking_lot::Mutex;
use tokio::sync::Barrier;

use crate::Builder;

/// Pod whose shell knows a few commands, separated by `;`.
pub struct Pod {
    pub namespace: &'static str,
    pub commands: Mutex<Vec<String>>,
    pub name_servers: Mutex<Vec<SocketAddr>>,
    barrier: Barrier,
}

pub struct Node {
    pub dir: tempfile::TempDir,
    pub builder: Arc<Builder>,
    pub pod: Arc<Pod>,
}

/// Request, and the contents that the client can send.
pub struct Client {
    pub start: Start,
    pub contents: BTreeMap<Digest, Vec<u8>>,
}

/// What a client has seen.
#[derive(Debug, Default)]
pub struct Outcome {
    pub events: Vec<Event>,
    pub sent: Vec<Digest>,
    pub output: String,
}

impl Pod {
    pub fn new(namespace: &'static str) -> Arc<Self> {
        let (commands, name_servers) = Default::default();
        Arc::new(Self {
            namespace,
            commands,
            name_servers,
            barrier: Barrier::new(2),
        })
    }
}

/// Returns where a path of the container is written, and what it has.
fn locate(step: &StepConfig, path: &str) -> (PathBuf, Vec<u8>) {
    let in_layers = |layers: &[PathBuf], path: &Path| {
        layers
            .iter()
            .rev()
            .find_map(|layer| fs::read(layer.join(path)).ok())
            .unwrap_or_default()
    };
    for mount in &step.mounts {
        let Ok(rest) = Path::new(path).strip_prefix(&mount.target) else {
            continue;
        };
        return match &mount.source {
            StepMountSource::Path { path, .. } => (
                path.join(rest),
                fs::read(path.join(rest)).unwrap_or_default(),
            ),
            StepMountSource::Layers { layers, sub_path } => {
                (PathBuf::new(), in_layers(layers, &sub_path.join(rest)))
            }
            StepMountSource::Secret { data, .. } => (PathBuf::new(), data.to_vec()),
            StepMountSource::Tmpfs { .. } => unreachable!(),
        };
    }
    (
        step.changes.join(&path[1..]),
        in_layers(&step.layers, Path::new(&path[1..])),
    )
}

impl BuildPod for Pod {
    fn namespace(&self) -> &str {
        self.namespace
    }

    fn id_mapping(&self) -> Option<IdMapping> {
        None
    }

    fn run(
        &self,
        step: StepConfig,
        mut output: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'_, Result<StepExit, RuntimeError>> {
        Box::pin(async move {
            let script = step.args.last().unwrap();
            self.commands.lock().push(script.clone());
            fs::create_dir(&step.changes).unwrap();
            let mut code = 0;
            for command in script.split(';') {
                match command.split_whitespace().collect::<Vec<_>>()[..] {
                    ["write", path, text] => fs::write(locate(&step, path).0, text).unwrap(),
                    ["cp", from, to] => {
                        fs::write(locate(&step, to).0, locate(&step, from).1).unwrap()
                    }
                    ["cat", path] => {
                        for byte in locate(&step, path).1 {
                            output.send(vec![byte].into()).await.unwrap();
                        }
                    }
                    ["meet"] => _ = self.barrier.wait().await,
                    ["fill"] => {
                        fs::write(step.changes.join("large"), vec![0; 16 << 20]).unwrap();
                        std::future::pending().await
                    }
                    ["hang"] => {
                        output.send("hanging".into()).await.unwrap();
                        std::future::pending().await
                    }
                    _ => code = 127,
                }
            }
            Ok(StepExit {
                code,
                oom_killed: false,
            })
        })
    }

    fn memory_advice(&self) -> String {
        String::new()
    }

    fn pull_credentials<'a>(&'a self, _image: &'a str) -> BoxFuture<'a, Vec<AuthConfig>> {
        Box::pin(async { Vec::new() })
    }

    fn name_servers(&self) -> Vec<SocketAddr> {
        self.name_servers.lock().clone()
    }

    fn network_namespace(&self) -> io::Result<PathBuf> {
        Ok("/proc/self/ns/net".into())
    }
}

impl Client {
    /// Returns a client whose context has these files in its root.
    pub fn new(dockerfile: &str, files: &[(&str, &str)]) -> Self {
        let mut contents = BTreeMap::new();
        let mut entries = Vec::new();
        for (name, text) in files {
            let digest = Digest::of(text.as_bytes());
            contents.insert(digest.clone(), text.as_bytes().to_vec());
            let kind = EntryKind::File {
                size: text.len() as u64,
                digest,
                link: None,
            };
            entries.push(Entry {
                name: (*name).to_owned(),
                mode: 0o644,
                mtime: 1000,
                kind,
            });
        }
        let context = encode_directory(entries, |digest, bytes| {
            drop(contents.insert(digest, bytes))
        })
        .unwrap();
        let start = Start {
            dockerfile: dockerfile.to_owned(),
            dockerfile_name: "Dockerfile".to_owned(),
            tags: Vec::new(),
            options: BuildOptions {
                platform: Platform::host(),
                ..Default::default()
            },
            secrets: BTreeMap::new(),
            no_cache: false,
            pull: false,
            pod: Default::default(),
            context,
            namespace_uid: "1".to_owned(),
        };
        Self { start, contents }
    }
}

impl Outcome {
    pub fn digest(&self) -> &Digest {
        let Some(Event::Built(manifest)) = self.events.last() else {
            panic!("{:?}", self.events.last())
        };
        &manifest.digest
    }

    pub fn failure(&self) -> &Failure {
        let Some(Event::Failed(failure)) = self.events.last() else {
            panic!("{:?}", self.events.last())
        };
        failure
    }
}

impl Node {
    pub async fn new() -> Self {
        Self::in_dir(&std::env::temp_dir()).await
    }

    pub async fn in_dir(parent: &Path) -> Self {
        let dir = tempfile::tempdir_in(parent).unwrap();
        let images = ImageStore::open(ImageStoreConfig {
            content_dir: dir.path().join("images"),
            namespace: "node".to_owned(),
            registries_file: dir.path().join("registries.yaml"),
            parallel_layers: 2,
            node_address: None,
        });
        let images = images.unwrap();
        let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let builder = Builder::open(dir.path().join("cache"), images, blobs)
            .await
            .unwrap();
        Self {
            dir,
            builder,
            pod: Pod::new("team"),
        }
    }

    /// Runs a build, which is cancelled when a command hangs. It must leave no temporary files.
    pub async fn build(&self, client: &Client) -> Outcome {
        let (near, far) = tokio::io::duplex(64 << 10);
        let served = tokio::spawn(Arc::clone(&self.builder).serve(self.pod.clone(), far));
        let (reader, mut writer) = tokio::io::split(near);
        let mut reader = FrameReader::new(reader);
        write_frame(&mut writer, &Request::Start(Box::new(client.start.clone())))
            .await
            .unwrap();
        let mut outcome = Outcome::default();
        while !outcome.output.contains("hanging")
            && let Some(event) = reader.read().await.unwrap()
        {
            match &event {
                Event::StepOutput { text, .. } => outcome.output += text,
                Event::Need(digests) => {
                    for digest in digests {
                        let bytes = Bytes::from(client.contents[digest].clone());
                        assert!(bytes.len() <= MAX_CHUNK_BYTES);
                        let data = Request::data(digest.clone(), bytes, true);
                        write_frame(&mut writer, &data).await.unwrap();
                        outcome.sent.push(digest.clone());
                    }
                }
                _ => {}
            }
            outcome.events.push(event);
        }
        drop((reader, writer));
        served.await.unwrap();
        assert_eq!(
            fs::read_dir(self.dir.path().join("cache/tmp"))
                .unwrap()
                .count(),
            0
        );
        outcome
    }

    /// Returns the commands that have run since the last call.
    pub fn commands(&self) -> Vec<String> {
        std::mem::take(&mut self.pod.commands.lock())
    }

    /// Returns all files below a directory of the node.
    pub fn files_in(&self, dir: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut pending = vec![self.dir.path().join(dir)];
        while let Some(path) = pending.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => files.push(path),
            }
        }
        files
    }

    pub fn blob(&self, digest: &Digest) -> PathBuf {
        self.files_in("blobs")
            .into_iter()
            .find(|path| path.ends_with(digest.hex()))
            .unwrap()
    }

    pub fn manifest(&self, outcome: &Outcome) -> Manifest {
        serde_json::from_slice(&fs::read(self.blob(outcome.digest())).unwrap()).unwrap()
    }

    /// Returns the files of an image as `PATH=CONTENT`, layer by layer.
    pub fn image(&self, outcome: &Outcome) -> Vec<String> {
        let mut files = Vec::new();
        for layer in self.manifest(outcome).layers {
            let root = tempfile::tempdir_in(self.dir.path()).unwrap();
            image_store::unpack::unpack(
                fs::File::open(self.blob(&layer.digest)).unwrap(),
                root.path(),
            )
            .unwrap();
            let mut paths = self.files_in(root.path().to_str().unwrap());
            paths.sort();
            for path in paths {
                let name = path.strip_prefix(root.path()).unwrap().display();
                files.push(format!("{name}={}", fs::read_to_string(&path).unwrap()));
            }
        }
        files
    }
}
