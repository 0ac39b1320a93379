//! Builds that use a registry, a web server and a name server on loopback.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hickory_server::proto::op::{Message, MessageType};
use hickory_server::proto::rr::{RData, Record, RecordType};
use oci::{Descriptor, Digest, media_type};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, UdpSocket};

use super::node::{Client, Node};

/// Serves files by the last component of the path. Returns the port, and the paths that were requested.
async fn serve(files: BTreeMap<String, Vec<u8>>) -> (u16, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            // The client may try TLS first.
            if !stream
                .fill_buf()
                .await
                .unwrap()
                .first()
                .is_some_and(u8::is_ascii_uppercase)
            {
                continue;
            }
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let path = head.split(' ').nth(1).unwrap();
            log.lock().push(path.to_owned());
            let file = files.get(path.rsplit('/').next().unwrap());
            let (status, body) = file.map_or((404, &[][..]), |body| (200, body));
            let head = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                body.len()
            );
            stream
                .write_all(&[head.as_bytes(), body].concat())
                .await
                .unwrap();
        }
    });
    (port, requests)
}

/// Starts a name server for which every name is 127.0.0.1.
async fn serve_dns() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            message.metadata.message_type = MessageType::Response;
            if message.queries[0].query_type() == RecordType::A {
                let name = message.queries[0].name().clone();
                let data = RData::A(Ipv4Addr::LOCALHOST.into());
                message.answers.push(Record::from_rdata(name, 1, data));
            }
            socket
                .send_to(&message.to_vec().unwrap(), peer)
                .await
                .unwrap();
        }
    });
    address
}

fn base_image() -> BTreeMap<String, Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(4);
    header.set_mode(0o644);
    let mut archive = tar::Builder::new(Vec::new());
    archive
        .append_data(&mut header, "os", &b"base"[..])
        .unwrap();
    let layer = archive.into_inner().unwrap();
    let architecture = oci::ARCHITECTURE;
    let rootfs = json!({"type": "layers", "diff_ids": [Digest::of(&layer)]});
    let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs})
        .to_string()
        .into_bytes();
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type::OCI_MANIFEST,
        "config": Descriptor::of(media_type::OCI_CONFIG, &config),
        "layers": [Descriptor::of(media_type::OCI_LAYER, &layer)],
    });
    let manifest = manifest.to_string().into_bytes();
    let blobs =
        [layer, config, manifest.clone()].map(|bytes| (Digest::of(&bytes).to_string(), bytes));
    blobs
        .into_iter()
        .chain([("latest".to_owned(), manifest), (String::new(), Vec::new())])
        .collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn base_images_are_fetched_once_and_unpacked_when_needed() {
    let node = Node::new().await;
    let (port, requests) = serve(base_image()).await;
    let linked = Client::new(
        &format!("FROM 127.0.0.1:{port}/base\nCOPY --link a /"),
        &[("a", "1")],
    );
    assert_eq!(node.image(&node.build(&linked).await), ["os=base", "a=1"]);
    assert!(
        !node
            .files_in("cache")
            .iter()
            .any(|path| path.ends_with("os"))
    );

    requests.lock().clear();
    let mut client = Client::new(
        &format!("FROM 127.0.0.1:{port}/base\nRUN cp /os /copy"),
        &[],
    );
    assert_eq!(
        node.image(&node.build(&client).await),
        ["os=base", "copy=base"]
    );
    assert_eq!(*requests.lock(), [""; 0]);

    // After an eviction, the layer is fetched from the image that the tag meant.
    let blobs = std::fs::read_dir(node.dir.path().join("cache/namespaces"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path()
        .join("blobs");
    hostfs::remove_tree(&blobs).unwrap();
    node.build(&client).await.digest();
    assert!(
        !requests.lock().is_empty() && !requests.lock().iter().any(|path| path.ends_with("latest"))
    );

    client.start.pull = true;
    node.build(&client).await.digest();
    assert!(requests.lock().iter().any(|path| path.ends_with("latest")));
    assert_eq!(node.commands().len(), 1);

    let missing = node
        .build(&Client::new(
            &format!("\nFROM 127.0.0.1:{port}/base:other"),
            &[],
        ))
        .await;
    assert_eq!(missing.failure().line, Some(2));
}

#[tokio::test]
#[ignore = "needs root"]
async fn urls_are_resolved_by_the_name_servers_of_the_pod_and_verified() {
    let node = Node::new().await;
    let (port, requests) = serve([("file".to_owned(), "web".into())].into()).await;
    let add = async |flags: &str, name: &str| {
        node.build(&Client::new(
            &format!("FROM scratch\nADD {flags} http://web.test:{port}/{name} /"),
            &[],
        ))
        .await
    };
    assert!(
        add("", "file")
            .await
            .failure()
            .message
            .contains("no name server")
    );
    *node.pod.name_servers.lock() = vec![serve_dns().await];
    assert_eq!(node.image(&add("", "file").await), ["file=web"]);
    assert!(add("", "missing").await.failure().message.contains("404"));
    let wrong = add(&format!("--checksum={}", Digest::of(b"other")), "file").await;
    assert!(wrong.failure().message.contains("digest mismatch"));

    requests.lock().clear();
    let checksum = format!("--checksum={}", Digest::of(b"web"));
    assert_eq!(
        add(&checksum, "file").await.digest(),
        add(&checksum, "file").await.digest()
    );
    assert_eq!(*requests.lock(), ["/file"]);
}
