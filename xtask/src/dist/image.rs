//! Container image with `orlop`, as an archive that `docker load`, `orlop image load` and OCI tools accept.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use oci::archive::{DockerImage, LAYOUT, NAME_ANNOTATION, REFERENCE_ANNOTATION, blob_path};
use oci::{Descriptor, Digest, Manifest, media_type};
use serde_json::json;

use super::elf::Elf;
use super::files::{Entry, gzip, tar};
use super::platform::Platform;
use super::{Build, VERSION};

/// Certificate authorities of registries, on this host and in the image.
const CERTIFICATES: &str = "etc/ssl/certs/ca-certificates.crt";

/// Returns the image archive.
pub fn archive(build: &Build, elf: &Elf) -> Result<Vec<u8>> {
    let layer = tar(&layer(build, elf)?, build.time)?;
    let diff_id = Digest::of(&layer);
    let layer = gzip(&layer)?;
    let config = serde_json::to_vec(&json!({
        "architecture": build.platform.architecture,
        "os": "linux",
        "config": {
            "Entrypoint": ["/usr/bin/orlop"],
            "Env": ["PATH=/usr/bin"],
            "ExposedPorts": {"6443/tcp": {}},
            // The layers of containers cannot be on an overlay file system, such as that of this image's containers.
            "Volumes": {"/var/lib/orlop": {}},
            "WorkingDir": "/",
        },
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
    }))?;
    let manifest = Manifest::image(
        Descriptor::of(media_type::OCI_CONFIG, &config),
        vec![Descriptor::of(media_type::OCI_LAYER_GZIP, &layer)],
    );
    let manifest = manifest.to_bytes();

    let mut index = Descriptor::of(media_type::OCI_MANIFEST, &manifest);
    index.annotations.insert(
        NAME_ANNOTATION.to_owned(),
        format!("docker.io/library/orlop:{VERSION}"),
    );
    index
        .annotations
        .insert(REFERENCE_ANNOTATION.to_owned(), VERSION.to_owned());

    let blob = |content: &[u8]| blob_path(&Digest::of(content));
    let docker = json!([DockerImage {
        config: blob(&config),
        repo_tags: vec![format!("orlop:{VERSION}")],
        layers: vec![blob(&layer)],
    }]);
    let entries = [
        Entry::file(
            "index.json",
            0o644,
            json!({"schemaVersion": 2, "manifests": [index]}).to_string(),
        ),
        Entry::file("manifest.json", 0o644, docker.to_string()),
        Entry::file("oci-layout", 0o644, LAYOUT),
        Entry::file(blob(&config), 0o644, config),
        Entry::file(blob(&manifest), 0o644, manifest),
        Entry::file(blob(&layer), 0o644, layer),
    ];
    tar(&entries, build.time)
}

/// Returns the files of the image: the executable, its libraries, and the certificate authorities.
fn layer(build: &Build, elf: &Elf) -> Result<Vec<Entry>> {
    let mut entries = vec![
        Entry::file("usr/bin/orlop", 0o755, build.binary.clone()),
        Entry::file(
            "etc/passwd",
            0o644,
            "root:x:0:0:root:/root:/usr/bin/orlop\n",
        ),
        Entry::file("etc/group", 0o644, "root:x:0:\n"),
        Entry::copy(&Path::new("/").join(CERTIFICATES), CERTIFICATES)
            .context("the image needs certificate authorities (Debian package: ca-certificates)")?,
        Entry::directory("tmp", 0o1777),
    ];
    entries.extend(
        ["dev", "proc", "root", "run", "sys", "var"].map(|path| Entry::directory(path, 0o755)),
    );
    // The loader has a fixed path. It finds libraries in its own directory, in /lib or in /lib64, which are the same
    // here.
    let interpreter = elf.interpreter.trim_start_matches('/');
    let (directory, loader) = interpreter
        .rsplit_once('/')
        .context("the loader is not in a directory")?;
    match directory {
        "lib" => entries.push(Entry::link("lib64", "lib")),
        "lib64" => entries.push(Entry::link("lib", "lib64")),
        _ => bail!("unexpected path of the dynamic loader: {interpreter}"),
    }
    let mut libraries: Vec<&str> = elf.libraries.iter().map(String::as_str).collect();
    libraries.push(loader);
    libraries.sort_unstable();
    libraries.dedup();
    for name in libraries {
        let mut entry = library(build.platform, name)?;
        entry.path = format!("{directory}/{name}");
        entries.push(entry);
    }
    Ok(entries)
}

/// Returns the shared library that the C compiler links with.
fn library(platform: Platform, name: &str) -> Result<Entry> {
    let compiler = platform.c_compiler();
    let output = Command::new(compiler)
        .arg(format!("-print-file-name={name}"))
        .output();
    let output = output.with_context(|| format!("running {compiler}"))?;
    let path = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    // The compiler prints only the name if it does not know the library.
    if !path.contains('/') {
        bail!("{compiler} does not know {name}");
    }
    let content = std::fs::read(&path).with_context(|| format!("reading {path}"))?;
    Ok(Entry::file(name, 0o755, content))
}
