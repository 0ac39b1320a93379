//! Reads OCI archives and archives from `docker save`. Nothing is extracted, so no path in an
//! archive reaches a file.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _};

use anyhow::{Context as _, Result, bail, ensure};
use image_repository::Document;
use image_repository::response::MAX_DOCUMENT_BYTES;
use indicatif::ProgressBar;
use oci::archive::{DockerImage, image_name};
use oci::{Descriptor, Digest, Manifest, media_type};
use serde_json::Value;

use super::layer::{self, Layer};
use super::spool::{LocalBlobs, Slice};

/// Maximum number of entries in an archive.
const MAX_ENTRIES: usize = 100_000;
/// Maximum length of a chain of links.
const MAX_LINKS: usize = 16;

/// Images of an archive.
pub struct Archive {
    /// The images, in the order of the archive.
    pub images: Vec<ArchivedImage>,
    /// Their content.
    pub blobs: LocalBlobs,
}

/// Image or index in an archive.
pub struct ArchivedImage {
    /// Names in the archive. There may be none.
    pub names: Vec<String>,
    /// The manifest or index.
    pub root: Document,
}

/// Reads an archive, which may be compressed. Blocks.
pub fn read(mut input: Slice, bar: &ProgressBar) -> Result<Archive> {
    if input.layer_type()? != media_type::OCI_LAYER {
        input = Slice::copy_of(bar.wrap_read(input.decompressed()?))?;
    }
    let files = index_files(&input).context("cannot read it as a tar file")?;
    let index = files
        .get("index.json")
        .map(|file| anyhow::Ok(Manifest::parse(&file.bytes()?, None)?));
    let archive = match (index, files.get("manifest.json")) {
        (Some(Ok(index)), _) if !index.manifests.is_empty() => read_oci(&files, &index.manifests)?,
        (_, Some(manifest)) => read_docker(&files, manifest, bar)?,
        (Some(Err(error)), None) => return Err(error.context("invalid index.json")),
        (Some(Ok(_)), None) => bail!("the archive has no images"),
        (None, None) => bail!(
            "it is neither an OCI nor a docker archive; for a root file system, use `orlop image import`"
        ),
    };
    ensure!(!archive.images.is_empty(), "the archive has no images");
    Ok(archive)
}

/// Whether a tar file, which may be compressed, holds images and not a root file system. Blocks.
pub fn has_images(input: &Slice) -> Result<bool> {
    let mut archive = tar::Archive::new(input.decompressed()?);
    for entry in archive.entries()?.take(MAX_ENTRIES) {
        let entry = entry.context("cannot read it as a tar file")?;
        let path = normalized(&String::from_utf8_lossy(&entry.path_bytes()));
        match path.split('/').next().unwrap_or_default() {
            "oci-layout" => return Ok(true),
            // A web application can have a file of this name too.
            "manifest.json" => {
                let images = serde_json::from_reader::<_, Value>(entry.take(MAX_DOCUMENT_BYTES));
                if images.is_ok_and(|images| images[0]["Layers"].is_array()) {
                    return Ok(true);
                }
            }
            // This saves reading all of a root file system.
            "bin" | "etc" | "lib" | "usr" => break,
            _ => {}
        }
    }
    Ok(false)
}

/// Returns the content of each file and link.
fn index_files(input: &Slice) -> Result<BTreeMap<String, Slice>> {
    let mut files = BTreeMap::new();
    let mut links = BTreeMap::new();
    let mut archive = tar::Archive::new(BufReader::with_capacity(1 << 16, input.clone()));
    for (number, entry) in archive.entries()?.enumerate() {
        ensure!(
            number < MAX_ENTRIES,
            "it has more than {MAX_ENTRIES} entries"
        );
        let entry = entry?;
        let path = normalized(&String::from_utf8_lossy(&entry.path_bytes()));
        let target =
            String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
        let kind = entry.header().entry_type();
        if kind.is_file() {
            let content = input.part(entry.raw_file_position(), entry.size());
            files.insert(path, content.context("it is truncated")?);
        } else if kind.is_symlink() && !target.starts_with('/') {
            links.insert(path.clone(), normalized(&format!("{path}/../{target}")));
        } else if kind.is_symlink() || kind.is_hard_link() {
            links.insert(path, normalized(&target));
        }
    }
    for (path, target) in &links {
        let mut chain =
            std::iter::successors(Some(target), |target| links.get(*target)).take(MAX_LINKS);
        if let Some(content) = chain.find_map(|target| files.get(target)).cloned() {
            files.insert(path.clone(), content);
        }
    }
    Ok(files)
}

/// Returns a path without `.`, `..` and a leading slash.
fn normalized(path: &str) -> String {
    builder_core::resolve_path("/", path)
        .trim_start_matches('/')
        .to_owned()
}

fn read_oci(files: &BTreeMap<String, Slice>, entries: &[Descriptor]) -> Result<Archive> {
    let digest = |path: &str| Digest::from_hex(path.strip_prefix("blobs/sha256/")?).ok();
    let blobs = LocalBlobs(
        files
            .iter()
            .filter_map(|(path, file)| Some((digest(path)?, file.clone())))
            .collect(),
    );
    // Some tools list the platforms of one image under the same name, without an index of their own.
    let mut groups: Vec<(Option<&String>, Vec<Descriptor>)> = Vec::new();
    for entry in entries {
        let name = image_name(entry);
        let entry = Descriptor {
            annotations: BTreeMap::new(),
            ..entry.clone()
        };
        match groups
            .iter_mut()
            .find(|(known, _)| *known == name && entry.platform.is_some())
        {
            Some((_, group)) if group.iter().all(|other| other.platform != entry.platform) => {
                group.push(entry)
            }
            _ => groups.push((name, vec![entry])),
        }
    }
    let mut images = Vec::new();
    for (name, group) in groups {
        let root = match group.as_slice() {
            [entry] => blobs.read_document(&entry.digest)?,
            _ => Document::encode(Manifest::index(group)),
        };
        images.push(ArchivedImage {
            names: name.into_iter().cloned().collect(),
            root,
        });
    }
    Ok(Archive { images, blobs })
}

fn read_docker(
    files: &BTreeMap<String, Slice>,
    manifest: &Slice,
    bar: &ProgressBar,
) -> Result<Archive> {
    let listed: Vec<DockerImage> =
        serde_json::from_slice(&manifest.bytes()?).context("invalid manifest.json")?;
    let file = |path: &str| {
        files
            .get(&normalized(path))
            .with_context(|| format!("the archive lacks {path}"))
    };
    let mut archive = Archive {
        images: Vec::new(),
        blobs: LocalBlobs::default(),
    };
    let mut spool = Slice::temporary()?;
    let mut prepared = BTreeMap::<String, Layer>::new();
    for image in listed {
        let bytes = file(&image.config)?.bytes()?;
        let config: Value =
            serde_json::from_slice(&bytes).with_context(|| format!("invalid {}", image.config))?;
        let paths = image.layers;
        let mut layers = Vec::new();
        let diff_ids = config["rootfs"]["diff_ids"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        ensure!(
            diff_ids.len() == paths.len(),
            "manifest.json and {} list different layers",
            image.config
        );
        for (path, diff_id) in paths.into_iter().zip(diff_ids) {
            let layer = match prepared.get(&path) {
                Some(layer) => layer.clone(),
                None => layer::prepare(file(&path)?, &mut spool, bar)
                    .with_context(|| format!("layer {path}"))?,
            };
            ensure!(
                diff_id == layer.diff_id.as_str(),
                "the layer {path} is corrupt: it has the digest {}",
                layer.diff_id
            );
            archive
                .blobs
                .0
                .insert(layer.descriptor.digest.clone(), layer.content.clone());
            layers.push(layer.descriptor.clone());
            prepared.insert(path, layer);
        }
        let config = archive
            .blobs
            .add(&mut spool, media_type::OCI_CONFIG, &bytes)?;
        let root = Document::encode(Manifest::image(config, layers));
        archive.images.push(ArchivedImage {
            names: image.repo_tags,
            root,
        });
    }
    Ok(archive)
}
