//! Fixtures for the tests of this crate: directories as text.
//!
//! Files are separated by commas: `dir/`, `file=content`, `link->target`, `fifo|`, `whiteout!` and `opaque/*`. A mode
//! and an owner can follow: `file=x 4755 1:2`.

mod archives;
mod changes;
mod copies;
mod selections;

use std::cell::Cell;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use image_store::lower_layers::OPAQUE_ATTRIBUTE;
use rustix::fs::{CWD, FileType, Mode, XattrFlags};

use crate::budget::Meter;
use crate::*;

/// `cap_dac_override,cap_fowner=ep` in revision 2. It contains a newline.
const CAPABILITIES: [u8; 20] = [
    1, 0, 0, 2, b'\n', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
];

struct Fixture {
    directory: tempfile::TempDir,
    count: Cell<u32>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            directory: tempfile::tempdir().unwrap(),
            count: Cell::new(0),
        }
    }

    /// Returns a path that does not exist.
    fn target(&self) -> PathBuf {
        self.directory
            .path()
            .join(self.count.replace(self.count.get() + 1).to_string())
    }

    fn layer(&self, files: &str) -> PathBuf {
        let root = self.target();
        create(&root, "/");
        files
            .split(", ")
            .filter(|file| !file.is_empty())
            .for_each(|file| create(&root, file));
        root
    }

    /// Runs a `COPY` or `ADD`, and returns its layer.
    fn copy(
        &self,
        from: &Path,
        source: &Source,
        unpack: bool,
        options: &CopyOptions,
        lower: &[PathBuf],
    ) -> Result<PathBuf, LayerError> {
        let tree = stack(from);
        let target = self.target();
        let selection = select(&tree, source, &budget())?;
        copy(
            &[CopySource {
                tree: &tree,
                selection: &selection,
                unpack,
            }],
            options,
            lower,
            &target,
            &budget(),
        )?;
        Ok(target)
    }
}

fn create(root: &Path, file: &str) {
    let mut words = file.split(' ');
    let word = words.next().unwrap();
    let node = |name: &str, kind| {
        rustix::fs::mknodat(CWD, root.join(name), kind, Mode::empty(), 0).unwrap()
    };
    let (name, mode) = if let Some((name, target)) = word.split_once("->") {
        symlink(target, root.join(name)).unwrap();
        (name, None)
    } else if let Some((name, content)) = word.split_once('=') {
        fs::write(root.join(name), content).unwrap();
        (name, Some(0o644))
    } else if let Some(name) = word.strip_suffix('!') {
        return node(name, FileType::CharacterDevice);
    } else if let Some(name) = word.strip_suffix('|') {
        node(name, FileType::Fifo);
        (name, Some(0o644))
    } else {
        let name = word.trim_end_matches(['/', '*']);
        fs::create_dir(root.join(name)).unwrap();
        if word.ends_with('*') {
            set_xattr(&root.join(name), OPAQUE_ATTRIBUTE, b"y");
        }
        (name, Some(0o755))
    };
    let (owner, modes): (Vec<_>, Vec<_>) = words.partition(|word| word.contains(':'));
    if let Some((uid, gid)) = owner.first().and_then(|owner| owner.split_once(':')) {
        lchown(root.join(name), uid.parse().ok(), gid.parse().ok()).unwrap();
    }
    if let Some(mode) = modes
        .first()
        .map(|mode| u32::from_str_radix(mode, 8).unwrap())
        .or(mode)
    {
        fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
}

fn set_xattr(path: &Path, name: &str, value: &[u8]) {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).unwrap();
}

fn budget() -> Budget {
    Budget::default()
}

fn stack(layer: &Path) -> LayerStack {
    LayerStack::open(&[layer.to_owned()]).unwrap()
}

fn metadata(layer: &Path, path: &str) -> Metadata {
    stack(layer).metadata(Path::new(path)).unwrap().unwrap()
}

fn to(destination: &str) -> CopyOptions {
    CopyOptions {
        destination: destination.into(),
        ..CopyOptions::default()
    }
}

/// Returns the files that are visible in layers, as text.
fn show(layers: &[PathBuf]) -> String {
    let tree = LayerStack::open(layers).unwrap();
    let mut files = Vec::new();
    let visit = |path: &Path| {
        let Some(metadata) = tree.metadata(path).unwrap() else {
            return Ok(false);
        };
        let (mut text, usual_mode) = match &metadata.kind {
            Kind::Directory => (format!("{}/", path.display()), 0o755),
            Kind::Symlink(target) => (format!("{}->{}", path.display(), target.display()), 0o777),
            Kind::File => (format!("{}=", path.display()), 0o644),
            _ => (format!("{}|", path.display()), 0o644),
        };
        if metadata.kind == Kind::File {
            tree.open(path).unwrap().read_to_string(&mut text).unwrap();
        }
        if metadata.mode != usual_mode {
            text += &format!(" {:o}", metadata.mode);
        }
        if (metadata.uid, metadata.gid) != (0, 0) {
            text += &format!(" {}:{}", metadata.uid, metadata.gid);
        }
        files.push(text);
        Ok(metadata.is_dir())
    };
    walk::walk(
        Path::new(""),
        &Meter::new(&budget()),
        |path| tree.read_dir(path),
        visit,
    )
    .unwrap();
    files.join(", ")
}

/// Returns the files of a new layer, or the error.
fn outcome(result: Result<PathBuf, LayerError>) -> String {
    result.map_or_else(|error| error.to_string(), |layer| show(&[layer]))
}
