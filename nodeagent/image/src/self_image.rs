//! Builds an image from this executable, its dynamic loader and its shared libraries, for demos without a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oci::{ARCHITECTURE, Digest, RootFs};
use sha2::{Digest as _, Sha256};

use crate::archive::image_record;
use crate::content_store::ContentStore;
use crate::manifest::{self, ConfigFile, ImageConfig};
use crate::{ImageError, ImageRecord, ImageStore, reference, unpack};

/// Configuration of an image built from this executable.
#[derive(Clone, Debug, Default)]
pub struct SelfImage {
    /// Image name as `name:tag`.
    pub reference: String,
    /// Default arguments: containers run `/orlop ARGUMENTS…`.
    pub arguments: Vec<String>,
    /// Environment variables as name and value.
    pub env: Vec<(String, String)>,
    /// Labels. Images with different labels have different ids, even if all else is equal.
    pub labels: BTreeMap<String, String>,
}

/// Path of the executable in the image.
const PROGRAM: &str = "orlop";

/// Directory, symlink or file in the layer.
enum LayerEntry {
    Dir(u32),
    Link(PathBuf),
    Text(&'static str),
    File(PathBuf),
}

/// Builds the image and adds it to the store. The result is reproducible: the same executable gives the same image id.
pub fn pack_self(store: &ImageStore, image: &SelfImage) -> Result<Arc<ImageRecord>, ImageError> {
    let tag = reference::parse(&image.reference)?;
    let entries = entries().map_err(ImageError::io("find this executable's libraries"))?;
    let fingerprint = fingerprint(&entries).map_err(ImageError::io("read this executable"))?;
    let diff_id = match find_existing_layer(store, &fingerprint) {
        Some(diff_id) => diff_id,
        None => create_layer(store, &entries)?,
    };
    let run = ImageConfig {
        entrypoint: [format!("/{PROGRAM}")]
            .into_iter()
            .chain(image.arguments.iter().cloned())
            .collect(),
        env: image
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        working_dir: "/".to_owned(),
        labels: image.labels.clone(),
        ..ImageConfig::default()
    };
    let configuration = ConfigFile {
        architecture: ARCHITECTURE.to_owned(),
        os: "linux".to_owned(),
        config: run,
        rootfs: RootFs {
            kind: "layers".to_owned(),
            diff_ids: vec![diff_id.clone()],
        },
        ..ConfigFile::default()
    };
    let json = |error: serde_json::Error| ImageError::Malformed(error.to_string());
    let config = serde_json::to_vec(&configuration).map_err(json)?;
    let layer = ContentStore::layer_name(&diff_id);
    let manifest = manifest::encode(&config, [(diff_id.clone(), 0)])?;
    let digests = vec![tag.with_digest(&Digest::of(&manifest))];
    let manifest = store.content.put_blob(&manifest)?;
    let record = image_record(store, &config, configuration, vec![layer])?;
    store.register(ImageRecord {
        tags: vec![tag.to_string()],
        digests,
        manifest: Some(manifest),
        packed_from: Some(format!("{fingerprint} {diff_id}")),
        local: true,
        ..record
    })
}

/// Returns the digest of an existing layer with the same files.
fn find_existing_layer(store: &ImageStore, fingerprint: &str) -> Option<Digest> {
    let diff_id = store.content.find_packed_layer(fingerprint)?.parse().ok()?;
    store
        .content
        .has_layer(&ContentStore::layer_name(&diff_id))
        .then_some(diff_id)
}

fn create_layer(
    store: &ImageStore,
    entries: &BTreeMap<PathBuf, LayerEntry>,
) -> Result<Digest, ImageError> {
    let temp_path = store.content.temp_path();
    fs::create_dir(temp_path.path()).map_err(ImageError::io("pack this executable"))?;
    // Stream the archive through a pipe, so that it is never written to disk.
    let (reader, writer) = io::pipe().map_err(ImageError::io("pack this executable"))?;
    let outcome = std::thread::scope(|scope| {
        let packing = scope
            .spawn(|| write_archive(entries, io::BufWriter::with_capacity(256 * 1024, writer)));
        let unpacked = unpack::unpack(reader, temp_path.path());
        let packed = packing
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the packing thread panicked")));
        packed.and(unpacked)
    });
    let diff_id =
        manifest::parse_digest(&outcome.map_err(ImageError::io("pack this executable"))?)?;
    store
        .content
        .commit_layer(&temp_path, &ContentStore::layer_name(&diff_id))?;
    Ok(diff_id)
}

fn write_archive(entries: &BTreeMap<PathBuf, LayerEntry>, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    for (path, entry) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        match entry {
            LayerEntry::Dir(mode) => {
                header.set_entry_type(tar::EntryType::Directory);
                header.set_mode(*mode);
                header.set_size(0);
                archive.append_data(&mut header, path, io::empty())?;
            }
            LayerEntry::Link(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                header.set_mode(0o777);
                header.set_size(0);
                archive.append_link(&mut header, path, target)?;
            }
            LayerEntry::Text(text) => {
                header.set_mode(0o644);
                header.set_size(text.len() as u64);
                archive.append_data(&mut header, path, text.as_bytes())?;
            }
            LayerEntry::File(source) => {
                let file = File::open(source)?;
                header.set_mode(0o755);
                header.set_size(file.metadata()?.len());
                archive.append_data(&mut header, path, file)?;
            }
        }
    }
    archive.into_inner()?.flush()
}

/// Returns all entries of the layer by path.
fn entries() -> io::Result<BTreeMap<PathBuf, LayerEntry>> {
    let mut entries = BTreeMap::new();
    for dir in ["dev", "etc", "proc", "sys", "root", "run", "var"] {
        entries.insert(PathBuf::from(dir), LayerEntry::Dir(0o755));
    }
    entries.insert(PathBuf::from("tmp"), LayerEntry::Dir(0o1777));
    entries.insert(
        PathBuf::from("etc/passwd"),
        LayerEntry::Text("root:x:0:0:root:/root:/orlop\nnobody:x:65534:65534:nobody:/:/orlop\n"),
    );
    entries.insert(
        PathBuf::from("etc/group"),
        LayerEntry::Text("root:x:0:\nnobody:x:65534:\n"),
    );
    entries.insert(
        PathBuf::from(PROGRAM),
        LayerEntry::File(PathBuf::from("/proc/self/exe")),
    );
    for library in libraries() {
        add_library(&mut entries, &library)?;
    }
    Ok(entries)
}

/// Adds a library at its path on the host, with the directory symlinks on the way, so that the loader finds it.
fn add_library(entries: &mut BTreeMap<PathBuf, LayerEntry>, library: &Path) -> io::Result<()> {
    let mut at = PathBuf::new();
    let parts: Vec<_> = library
        .strip_prefix("/")
        .unwrap_or(library)
        .components()
        .collect();
    for (index, part) in parts.iter().enumerate() {
        at.push(part);
        if index + 1 == parts.len() {
            entries.insert(at.clone(), LayerEntry::File(fs::canonicalize(library)?));
            return Ok(());
        }
        let host = Path::new("/").join(&at);
        if fs::symlink_metadata(&host)?.is_symlink() {
            let rest: PathBuf = parts[index + 1..].iter().collect();
            let target = fs::read_link(&host)?;
            let resolved = host.parent().unwrap_or(Path::new("/")).join(&target);
            entries.insert(at.clone(), LayerEntry::Link(target));
            return add_library(entries, &resolved.join(rest));
        }
        entries.entry(at.clone()).or_insert(LayerEntry::Dir(0o755));
    }
    Ok(())
}

/// Returns the paths of the shared libraries that this process has loaded, including the dynamic loader.
fn libraries() -> BTreeSet<PathBuf> {
    unsafe extern "C" fn collect(
        info: *mut libc::dl_phdr_info,
        _: libc::size_t,
        found: *mut libc::c_void,
    ) -> libc::c_int {
        // SAFETY: the loader passes a valid entry, and our own pointer back.
        let (info, found) = unsafe { (&*info, &mut *found.cast::<BTreeSet<PathBuf>>()) };
        if !info.dlpi_name.is_null() {
            // SAFETY: a non-null name is a C string that lives as long as the library is mapped.
            let name = unsafe { std::ffi::CStr::from_ptr(info.dlpi_name) };
            let path = Path::new(std::ffi::OsStr::new(name.to_str().unwrap_or_default()));
            // Skip the executable, whose name is empty, and the vDSO, which has no path.
            if path.is_absolute() {
                found.insert(path.to_owned());
            }
        }
        0
    }
    let mut found = BTreeSet::new();
    // SAFETY: the callback gets the set that outlives the call.
    unsafe { libc::dl_iterate_phdr(Some(collect), (&raw mut found).cast()) };
    found
}

/// Hashes paths, inodes, sizes and modification times of the entries, to detect changes without reading the files.
fn fingerprint(entries: &BTreeMap<PathBuf, LayerEntry>) -> io::Result<String> {
    let mut hash = Sha256::new();
    for (path, entry) in entries {
        hash.update(path.as_os_str().as_encoded_bytes());
        match entry {
            LayerEntry::Dir(mode) => hash.update(mode.to_le_bytes()),
            LayerEntry::Link(target) => hash.update(target.as_os_str().as_encoded_bytes()),
            LayerEntry::Text(text) => hash.update(text),
            LayerEntry::File(source) => {
                let meta = fs::metadata(source)?;
                let numbers = [
                    meta.dev(),
                    meta.ino(),
                    meta.size(),
                    meta.mtime() as u64,
                    meta.mtime_nsec() as u64,
                ];
                numbers
                    .iter()
                    .for_each(|number| hash.update(number.to_le_bytes()));
            }
        }
    }
    Ok(hex::encode(hash.finalize()))
}
