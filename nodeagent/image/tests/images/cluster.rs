//! Tests of pulls from a fake API server: images of the cluster, and public layers of other nodes.

use std::io;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use cri::AuthConfig;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use preconditions::wait::until;

use super::blobs::send;
use super::pulls::{in_runtime, serve};
use super::*;

/// Function from a path to a status and a body. Without those, the server is unreachable.
struct FakeServer<F>(F);

impl<F: Fn(&str) -> Option<(u16, Vec<u8>)> + Send + Sync> ApiServer for FakeServer<F> {
    fn send(&self, request: http::Request<()>) -> BoxFuture<'_, io::Result<ApiResponse>> {
        let response = self.0(request.uri().path()).map(|(status, body)| {
            let body = Full::new(Bytes::from(body))
                .map_err(Into::into)
                .boxed_unsync();
            http::Response::builder()
                .status(status)
                .header("retry-after", "1")
                .body(body)
                .unwrap()
        });
        std::future::ready(response.ok_or(io::ErrorKind::ConnectionRefused.into())).boxed()
    }

    fn send_without_failover(
        &self,
        request: http::Request<()>,
    ) -> BoxFuture<'_, io::Result<ApiResponse>> {
        self.send(request)
    }
}

struct Node {
    dir: tempfile::TempDir,
    images: Arc<ImageStore>,
    blobs: Arc<BlobStore>,
}

fn node(server: impl Fn(&str) -> Option<(u16, Vec<u8>)> + Send + Sync + 'static) -> Node {
    let dir = tempfile::tempdir().unwrap();
    let images = store(dir.path(), "n");
    let blobs = BlobStore::open(&dir.path().join("copies")).unwrap();
    images.connect(Arc::new(FakeServer(server)), Arc::clone(&blobs));
    Node { dir, images, blobs }
}

/// An image with one layer and the tag `v1`, in any repository. It counts the requests for the layer.
#[derive(Clone)]
struct Served {
    blobs: Arc<Blobs>,
    manifest: String,
    layer: String,
    downloads: Arc<AtomicUsize>,
}

fn layer() -> Vec<u8> {
    Layer::new().file("secret", "content").bytes()
}

impl Served {
    fn new() -> Served {
        Served::with_diff_id(&digest_of(&layer()), layer())
    }

    fn with_diff_id(diff_id: &str, layer: Vec<u8>) -> Served {
        let mut blobs = Blobs::default();
        let config = blobs.add(json!({"rootfs": {"diff_ids": [diff_id]}}).to_string());
        let layer = blobs.add(layer);
        let manifest =
            blobs.add(json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string());
        let digest = |descriptor: &Value| descriptor["digest"].as_str().unwrap().to_owned();
        Served {
            blobs: blobs.into(),
            manifest: digest(&manifest),
            layer: digest(&layer),
            downloads: Arc::default(),
        }
    }

    fn answer(&self, path: &str) -> Option<(u16, Vec<u8>)> {
        if path.starts_with("/v2/_namespaces/") {
            return Some((200, b"uid".to_vec()));
        }
        let name = path.rsplit('/').next().filter(|_| !path.contains("_cache"));
        let digest = if name == Some("v1") {
            &self.manifest
        } else {
            name.unwrap_or_default()
        };
        self.downloads
            .fetch_add(usize::from(digest == self.layer), Ordering::Relaxed);
        Some(
            self.blobs
                .0
                .get(digest)
                .map_or((404, Vec::new()), |body| (200, body.clone())),
        )
    }

    /// Starts a registry, and returns the name of the image in it.
    fn publish(&self) -> String {
        let served = self.clone();
        let address = serve(None, move |request| {
            let (status, body) = served.answer(request.split(' ').nth(1).unwrap()).unwrap();
            (format!("{status} Status"), body)
        });
        format!("{address}/a:v1")
    }

    fn downloads(&self) -> usize {
        self.downloads.load(Ordering::Relaxed)
    }
}

pub fn cluster_images_come_only_from_the_cluster() {
    let image = Served::new();
    let mirror = Served::new();
    let served = image.clone();
    let node = node(move |path| {
        if path.starts_with("/v2/down/") {
            None
        } else {
            served.answer(path)
        }
    });
    let endpoint = mirror.publish().replace("/a:v1", "");
    let file = format!("mirrors: {{'*': {{endpoint: ['http://{endpoint}']}}}}");
    std::fs::write(node.dir.path().join("registries.yaml"), file).unwrap();
    in_runtime(async {
        let pull = async |name: &str| {
            node.images
                .pull(&format!("cluster.local/{name}"), None)
                .await
        };
        assert!(matches!(
            pull("down/shop:v1").await,
            Err(ImageError::Unreachable(_))
        ));
        assert!(
            pull("a/shop:v2")
                .await
                .unwrap_err()
                .to_string()
                .contains("orlop image ls")
        );
        node.blobs.put("a", &layer()).await.unwrap();
        let record = pull("a/shop:v1").await.unwrap();
        assert_eq!(
            record.digests,
            [format!("cluster.local/a/shop@{}", image.manifest)]
        );
        assert!(!Image::from(&*record).pinned);
        assert_eq!(image.downloads(), 0, "the node has a copy");
        pull("b/shop:v1").await.unwrap();
        assert_eq!(
            image.downloads(),
            1,
            "the copy belongs to another namespace"
        );
        assert_eq!(
            send(&node.blobs, &format!("HEAD /cache/{}", image.layer), b"")
                .await
                .status(),
            404
        );
        node.images.remove("cluster.local/b/shop:v1").unwrap();
        node.images.configuration(&record).unwrap();
    });
    assert_eq!(mirror.downloads(), 0);
    let archive = docker_archive(node.dir.path(), "cluster.local/a/shop:v1", "forged");
    assert!(
        node.images
            .load_archive(&archive)
            .unwrap_err()
            .to_string()
            .contains("--local")
    );
}

pub fn cluster_images_share_nothing_with_other_images() {
    let image = Served::new();
    let diff_id = digest_of(&layer());
    let forged = Served::with_diff_id(&diff_id, Layer::new().file("other", "").bytes());
    let own = image.clone();
    let hostile = forged.clone();
    let node = node(move |path| {
        if path.starts_with("/v2/evil/") {
            &hostile
        } else {
            &own
        }
        .answer(path)
    });
    in_runtime(async {
        let record = node
            .images
            .pull("cluster.local/a/shop:v1", None)
            .await
            .unwrap();
        let salted = Served::with_diff_id(
            &digest_of(format!("cluster.local/a uid {diff_id}").as_bytes()),
            layer(),
        );
        for name in [
            "cluster.local/evil/shop:v1".to_owned(),
            forged.publish(),
            salted.publish(),
        ] {
            let error = node.images.pull(&name, None).await.unwrap_err();
            assert!(
                error.to_string().contains("wrong digest"),
                "{name}: {error}"
            );
        }
        assert_eq!(
            node.images.find(record.config.as_ref().unwrap()).unwrap(),
            None
        );
        for name in ["cluster.local/b/shop:v1".to_owned(), image.publish()] {
            let twin = node.images.pull(&name, None).await.unwrap();
            assert!(
                twin.id != record.id && twin.layers != record.layers,
                "{name}"
            );
        }
        assert_eq!(node.images.find(&record.id).unwrap().unwrap(), record);
    });
}

pub fn recreated_namespace_inherits_no_cached_image() {
    let image = Served::new();
    let uid = Arc::new(Mutex::new(Some((200, b"1".to_vec()))));
    let served = image.clone();
    let current = Arc::clone(&uid);
    let node = node(move |path| {
        if path == "/v2/_namespaces/a" {
            current.lock().clone()
        } else {
            served.answer(path)
        }
    });
    let answer = |answer: Option<(u16, &str)>| {
        *uid.lock() = answer.map(|(status, uid)| (status, uid.into()))
    };
    in_runtime(async {
        let old = node
            .images
            .pull("cluster.local/a/shop:v1", None)
            .await
            .unwrap();
        for (response, is_usable) in [
            (Some((404, "")), false),
            (Some((200, "1")), true),
            (Some((503, "")), true),
            (None, true),
            (Some((200, "2")), false),
            (None, false),
        ] {
            answer(response);
            assert_eq!(
                node.images.is_usable(&old.id).await,
                is_usable,
                "{response:?}"
            );
        }
        assert_eq!(
            store(node.dir.path(), "n")
                .find("cluster.local/a/shop:v1")
                .unwrap(),
            None
        );
        answer(Some((200, "2")));
        let new = node
            .images
            .pull("cluster.local/a/shop:v1", None)
            .await
            .unwrap();
        assert!(new.id != old.id && new.layers != old.layers && image.downloads() == 2);
        assert_eq!(
            node.images.find(&old.digests[0]).unwrap().unwrap().id,
            new.id
        );
        assert!(node.images.is_usable(&new.id).await);
    });
}

pub fn node_notices_that_a_tag_has_moved() {
    const NAME: &str = "cluster.local/a/shop:v1";
    let served = Arc::new(Mutex::new(Some(Served::new())));
    let current = Arc::clone(&served);
    let node = node(move |path| current.lock().as_ref()?.answer(path));
    in_runtime(async {
        node.images.pull(NAME, None).await.unwrap();
        let layer = Layer::new().file("other", "content").bytes();
        let other = Served::with_diff_id(&digest_of(&layer), layer);
        for (image, has_moved) in [
            (Some(Served::new()), false),
            (None, false),
            (Some(other), true),
        ] {
            *served.lock() = image;
            assert_eq!(node.images.has_tag_moved(NAME).await, has_moved);
        }
    });
}

pub fn corrupt_cluster_layer_is_fetched_again() {
    let image = Served::new();
    let is_first = AtomicBool::new(true);
    let node = node(move |path| {
        let is_corrupt = path.ends_with(&image.layer) && is_first.swap(false, Ordering::Relaxed);
        if is_corrupt {
            Some((200, vec![1; layer().len()]))
        } else {
            image.answer(path)
        }
    });
    in_runtime(async {
        let digest = node.blobs.put("a", &layer()).await.unwrap();
        std::fs::write(
            node.dir
                .path()
                .join("copies/namespaces/a")
                .join(digest.hex()),
            "corrupt",
        )
        .unwrap();
        node.images
            .pull("cluster.local/a/shop:v1", None)
            .await
            .unwrap();
    });
}

pub fn only_public_layers_are_kept_for_other_nodes() {
    let image = Served::new();
    let name = image.publish();
    let line = format!("GET /cache/{}", image.layer);
    let node = node(|_| None);
    in_runtime(async {
        let auth = AuthConfig {
            username: "a".into(),
            password: "b".into(),
        };
        let private = node.images.pull(&name, Some(auth)).await.unwrap();
        assert_eq!(send(&node.blobs, &line, b"").await.status(), 404);
        node.images.remove(&name).unwrap();
        let public = node.images.pull(&name, None).await.unwrap();
        assert_eq!(public.size, private.size + layer().len() as u64);
        ContentStore::open(node.dir.path())
            .unwrap()
            .collect_garbage()
            .unwrap();
        assert_eq!(
            send(&node.blobs, &line, b"")
                .await
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes(),
            layer()
        );
        node.images.remove(&name).unwrap();
        assert_eq!(send(&node.blobs, &line, b"").await.status(), 404);
    });
}

pub fn public_layers_come_from_other_nodes_if_possible() {
    let intact = (200, layer());
    for (answer, downloads) in [
        (intact, 0),
        ((200, b"corrupt".to_vec()), 1),
        ((404, Vec::new()), 1),
    ] {
        let image = Served::new();
        let peer = Arc::new(Mutex::new((503, Vec::new())));
        let is_asked = Arc::new(AtomicBool::new(false));
        let current = Arc::clone(&peer);
        let asked = Arc::clone(&is_asked);
        let node = node(move |_| {
            asked.store(true, Ordering::Relaxed);
            Some(current.lock().clone())
        });
        let other_node = async {
            until("the request arrives", async || {
                is_asked.load(Ordering::Relaxed)
            })
            .await;
            let response = send(&node.blobs, &format!("HEAD /cache/{}", image.layer), b"").await;
            assert_eq!(
                (
                    response.status().as_u16(),
                    response.headers()["orlop-state"].as_bytes()
                ),
                (202, &b"wanted"[..])
            );
            *peer.lock() = answer;
        };
        in_runtime(futures::future::join(
            node.images.pull(&image.publish(), None),
            other_node,
        ))
        .0
        .unwrap();
        assert_eq!(image.downloads(), downloads);
    }
}

pub fn base_images_are_resolved_for_a_namespace() {
    let image = Served::new();
    let served = image.clone();
    let node = node(move |path| served.answer(path));
    in_runtime(async {
        let foreign = node
            .images
            .resolve("b", "cluster.local/a/shop:v1", Vec::new())
            .await;
        assert!(matches!(foreign, Err(ImageError::OtherNamespace(_))));
        node.blobs.put("a", &layer()).await.unwrap();
        for (downloads, name) in ["cluster.local/a/shop:v1".to_owned(), image.publish()]
            .into_iter()
            .enumerate()
        {
            let images = Arc::clone(&node.images);
            let path = node.dir.path().join(downloads.to_string());
            // Builds run in tasks of their own.
            let build = tokio::spawn(async move {
                let base = images.resolve("a", &name, Vec::new()).await.unwrap();
                base.download(&base.layers[0], &path).await.unwrap();
                (base.digest.to_string(), std::fs::read(path).unwrap())
            });
            assert!(build.await.unwrap() == (image.manifest.clone(), layer()));
            assert_eq!(image.downloads(), downloads);
        }
    });
    assert!(node.images.list().is_empty());
}

pub fn pull_onto_a_full_disk_leaves_nothing() {
    let node = node(|_| None);
    let name = Served::new().publish();
    let _full = FullDisk::start();
    assert!(
        in_runtime(node.images.pull(&name, None))
            .unwrap_err()
            .to_string()
            .contains("too full")
    );
    let mut files = std::fs::read_dir(node.dir.path().join("tmp")).unwrap();
    assert!(files.all(|file| {
        file.unwrap()
            .file_name()
            .to_string_lossy()
            .starts_with("lock-")
    }));
}
