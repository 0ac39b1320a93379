//! Images of tests, made of programs of this host: as archives in the format of `docker save`, or as OCI documents.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use oci::{ARCHITECTURE, Descriptor, Digest, Manifest, media_type};
use serde_json::{Value, json};

/// Image name.
pub const TOOL: &str = "orlop.dev/e2e-tool:v1";
/// Media type of a [`manifest`].
pub const MANIFEST_TYPE: &str = media_type::OCI_MANIFEST;

/// Programs that every [`shell_layer`] has.
const SHELL_PROGRAMS: [&str; 9] = [
    "sh", "cat", "id", "ln", "mkdir", "mv", "rm", "sleep", "stat",
];
/// Content of `/etc/passwd`.
const USERS: &[u8] = b"root:x:0:0:root:/:/tool\napp:x:1000:1000:app:/:/tool\n";

/// Writes an image archive with the executable `tool` and its shared libraries.
///
/// # Errors
/// If the executable does not run on this host, or files cannot be read or written.
pub fn pack(tool: &Path, archive: &Path) -> Result<()> {
    let mut layer = root_layer()?;
    append(
        &mut layer,
        Path::new("tool"),
        &std::fs::read(tool).context("reading the tool")?,
        0o755,
    )?;
    // `kubectl cp` runs a tar in the container.
    let mut link = header();
    link.set_entry_type(tar::EntryType::Symlink);
    link.set_mode(0o777);
    link.set_size(0);
    layer.append_link(&mut link, "tar", "tool")?;
    append_libraries(&mut layer, libraries(tool)?)?;
    let config = json!({"Entrypoint": ["/tool"], "Cmd": ["serve"], "Env": ["PATH=/", "FROM_IMAGE=yes"], "WorkingDir": "/"});
    write(TOOL, &layer.into_inner()?, &config, archive)
}

/// Writes the archive of an image that has only a statically linked program, and runs it as an unprivileged user.
///
/// # Errors
/// If files cannot be read or written.
pub fn pack_static(program: &Path, name: &str, archive: &Path) -> Result<()> {
    let mut layer = tar::Builder::new(Vec::new());
    append(
        &mut layer,
        Path::new("program"),
        &std::fs::read(program).context("reading the program")?,
        0o755,
    )?;
    write(
        name,
        &layer.into_inner()?,
        &json!({"Entrypoint": ["/program"], "User": "1000"}),
        archive,
    )
}

/// Writes the archive of an image that has only a [`shell_layer`].
///
/// # Errors
/// If a program is missing, or files cannot be read or written.
pub fn pack_shell(name: &str, more_programs: &[&str], archive: &Path) -> Result<()> {
    write(
        name,
        &shell_layer(more_programs)?,
        &json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]}),
        archive,
    )
}

/// Returns an uncompressed layer with this host's `sh` and a few other programs in `/bin`, and the user `app` (1000).
///
/// # Errors
/// If a program is missing, or files cannot be read.
pub fn shell_layer(more_programs: &[&str]) -> Result<Vec<u8>> {
    let mut layer = root_layer()?;
    let mut libraries = BTreeSet::new();
    append(
        &mut layer,
        Path::new("etc/group"),
        b"root:x:0:\napp:x:1000:\n",
        0o644,
    )?;
    for name in SHELL_PROGRAMS.iter().chain(more_programs) {
        let paths = ["/bin", "/usr/bin"].map(|dir| Path::new(dir).join(name));
        let program = paths
            .iter()
            .find(|path| path.exists())
            .with_context(|| format!("{name} is missing"))?;
        append(
            &mut layer,
            &Path::new("bin").join(name),
            &std::fs::read(program)?,
            0o755,
        )?;
        // It lists nothing for a statically linked program.
        let listed = String::from_utf8(
            Command::new("ldd")
                .arg(program)
                .output()
                .context("running ldd")?
                .stdout,
        )?;
        ensure!(
            !listed.contains("not found"),
            "a library of {name} is missing:\n{listed}"
        );
        libraries.extend(
            listed
                .split_whitespace()
                .filter(|word| word.starts_with('/'))
                .map(PathBuf::from),
        );
    }
    append_libraries(&mut layer, libraries)?;
    Ok(layer.into_inner()?)
}

/// Returns `sha256:` and the hash of the bytes.
pub fn digest(bytes: &[u8]) -> String {
    Digest::of(bytes).to_string()
}

/// Returns the OCI descriptor of a blob.
pub fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!(Descriptor::of(media_type, blob))
}

/// Returns the configuration of an image with these uncompressed layers. `config` is its field of that name.
pub fn configuration(config: &Value, layers: &[&[u8]]) -> Value {
    json!({
        "architecture": ARCHITECTURE,
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(|layer| digest(layer)))},
    })
}

/// Returns the manifest of an image with this configuration and these uncompressed layers.
pub fn manifest(configuration: &[u8], layers: &[&[u8]]) -> Value {
    let layers = layers
        .iter()
        .map(|layer| Descriptor::of(media_type::OCI_LAYER, layer));
    json!(Manifest::image(
        Descriptor::of(media_type::OCI_CONFIG, configuration),
        layers.collect()
    ))
}

/// Starts a layer with the directories and users that every container needs.
fn root_layer() -> Result<tar::Builder<Vec<u8>>> {
    let mut layer = tar::Builder::new(Vec::new());
    for folder in ["etc", "proc", "sys", "dev", "tmp"] {
        let mut header = header();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_mode(if folder == "tmp" { 0o1777 } else { 0o755 });
        header.set_size(0);
        layer.append_data(&mut header, folder, std::io::empty())?;
    }
    append(&mut layer, Path::new("etc/passwd"), USERS, 0o644)?;
    Ok(layer)
}

fn append_libraries(layer: &mut tar::Builder<Vec<u8>>, libraries: BTreeSet<PathBuf>) -> Result<()> {
    for library in libraries {
        let bytes =
            std::fs::read(&library).with_context(|| format!("reading {}", library.display()))?;
        append(layer, library.strip_prefix("/")?, &bytes, 0o755)?;
    }
    Ok(())
}

fn write(name: &str, layer: &[u8], config: &Value, archive: &Path) -> Result<()> {
    let config = configuration(config, &[layer]);
    let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);
    let mut outer = tar::Builder::new(File::create(archive).context("creating the image archive")?);
    append(&mut outer, Path::new("layer.tar"), layer, 0o644)?;
    append(
        &mut outer,
        Path::new("config.json"),
        config.to_string().as_bytes(),
        0o644,
    )?;
    append(
        &mut outer,
        Path::new("manifest.json"),
        manifest.to_string().as_bytes(),
        0o644,
    )?;
    outer.into_inner()?.flush()?;
    Ok(())
}

/// Loads an image archive on every node of the cluster in `data_dir`.
///
/// # Errors
/// If the archive is invalid.
pub fn load(archive: &Path, data_dir: &Path, nodes: usize) -> Result<()> {
    use image_store::{ImageStore, ImageStoreConfig};
    for number in 1..=nodes {
        let store = ImageStore::open(ImageStoreConfig {
            content_dir: data_dir.join("images"),
            namespace: format!("node-{number}"),
            registries_file: Default::default(),
            parallel_layers: 1,
            node_address: None,
        })?;
        store.load_archive(archive)?;
    }
    Ok(())
}

fn append(out: &mut tar::Builder<impl Write>, path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let mut header = header();
    header.set_mode(mode);
    header.set_size(bytes.len() as u64);
    out.append_data(&mut header, path, bytes)
        .with_context(|| format!("packing {}", path.display()))
}

/// A tar header with valid owner and time. `new_gnu` leaves these fields empty, which is not a valid number.
fn header() -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// Dynamic loader and shared libraries of the executable. It prints its own memory mappings (`tool maps`).
fn libraries(tool: &Path) -> Result<BTreeSet<PathBuf>> {
    let output = Command::new(tool)
        .arg("maps")
        .output()
        .context("running the tool")?;
    if !output.status.success() {
        bail!("the test container's executable does not run on this host");
    }
    let maps = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut found: BTreeSet<PathBuf> = maps
        .lines()
        .filter_map(|line| line.find('/').map(|at| PathBuf::from(&line[at..])))
        .filter(|path| {
            path.as_os_str()
                .as_bytes()
                .windows(3)
                .any(|window| window == b".so")
        })
        .collect();
    // The executable names the loader by this path, which may be a link to the file that is mapped.
    let loader = if cfg!(target_arch = "aarch64") {
        "/lib/ld-linux-aarch64.so.1"
    } else {
        "/lib64/ld-linux-x86-64.so.2"
    };
    found.insert(loader.into());
    Ok(found)
}
