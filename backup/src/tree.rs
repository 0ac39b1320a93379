//! Converts between the files of a volume and the nodes of a restic tree.

use std::ffi::OsStr;
use std::path::Path;

use jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use serde_json::json;
use transfer::{Entry, FileType, Time, path_of_bytes};

/// Bits of `st_mode` and of [Go's `FileMode`](https://pkg.go.dev/io/fs#FileMode), which restic
/// stores: set-user-ID, set-group-ID and sticky.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const PERMISSIONS: u32 = 0o777;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

// Bits of Go's `FileMode` for the type of a file.
const MODE_DIR: u32 = 1 << 31;
const MODE_SYMLINK: u32 = 1 << 27;
const MODE_DEVICE: u32 = 1 << 26;
const MODE_NAMED_PIPE: u32 = 1 << 25;
const MODE_SOCKET: u32 = 1 << 24;
const MODE_CHAR_DEVICE: u32 = 1 << 21;

/// Returns the node for a file with this name.
pub(crate) fn to_node(name: &OsStr, entry: &Entry) -> Node {
    let device = entry.device;
    let (node_type, type_bits) = match entry.file_type() {
        FileType::Directory => (NodeType::Dir, MODE_DIR),
        FileType::Symlink => (
            NodeType::from_link(path_of_bytes(&entry.target)),
            MODE_SYMLINK,
        ),
        FileType::BlockDevice => (NodeType::Dev { device }, MODE_DEVICE),
        FileType::CharacterDevice => (NodeType::Chardev { device }, MODE_DEVICE | MODE_CHAR_DEVICE),
        FileType::Fifo => (NodeType::Fifo, MODE_NAMED_PIPE),
        FileType::Socket => (NodeType::Socket, MODE_SOCKET),
        FileType::RegularFile | FileType::Unknown => (NodeType::File, 0),
    };
    let special: u32 = SPECIAL_BITS
        .iter()
        .filter(|(unix, _)| entry.mode & unix != 0)
        .map(|(_, go)| go)
        .sum();

    // A time that is out of range is not stored.
    let time = |(seconds, nanoseconds): Time| Timestamp::new(seconds, nanoseconds).ok();
    let mut meta = Metadata {
        mode: Some(type_bits | special | entry.mode & PERMISSIONS),
        mtime: time(entry.mtime),
        atime: time(entry.mtime),
        ctime: time(entry.ctime),
        uid: Some(entry.uid),
        gid: Some(entry.gid),
        inode: entry.inode,
        size: entry.size,
        links: entry.links,
        ..Metadata::default()
    };

    for (name, value) in &entry.xattrs {
        // rustic_core does not export the type of an attribute.
        // Error ignored: this JSON always fits it.
        meta.extended_attributes
            .extend(serde_json::from_value(json!({"name": name, "value": null})).ok());
        if let Some(attribute) = meta.extended_attributes.last_mut() {
            attribute.value = Some(value.clone());
        }
    }
    Node::new_node(name, node_type, meta)
}

/// Converts a stored time to seconds and non-negative nanoseconds. A missing time is the epoch.
fn to_file_time(time: Option<Timestamp>) -> Time {
    let nanoseconds = time.unwrap_or_default().as_nanosecond();
    (
        nanoseconds.div_euclid(NANOS_PER_SECOND) as i64,
        nanoseconds.rem_euclid(NANOS_PER_SECOND) as i32,
    )
}

/// Returns the file for a node, at this path of its volume.
pub(crate) fn to_entry(path: &Path, node: &Node) -> Entry {
    let (file_type, device) = match node.node_type {
        NodeType::File => (FileType::RegularFile, 0),
        NodeType::Dir => (FileType::Directory, 0),
        NodeType::Symlink { .. } => (FileType::Symlink, 0),
        NodeType::Dev { device } => (FileType::BlockDevice, device),
        NodeType::Chardev { device } => (FileType::CharacterDevice, device),
        NodeType::Fifo => (FileType::Fifo, 0),
        NodeType::Socket => (FileType::Socket, 0),
    };
    let meta = &node.meta;
    let mode = node.meta.mode.unwrap_or_default();
    let special: u32 = SPECIAL_BITS
        .iter()
        .filter(|(_, go)| mode & go != 0)
        .map(|(unix, _)| unix)
        .sum();

    let target = if node.is_symlink() {
        node.node_type.to_link()
    } else {
        Path::new("")
    };
    let xattrs = meta.extended_attributes.iter().map(|attribute| {
        (
            attribute.name.clone(),
            attribute.value.clone().unwrap_or_default(),
        )
    });
    Entry {
        path: path.as_os_str().as_encoded_bytes().to_vec(),
        mode: file_type.as_raw_mode() | special | mode & PERMISSIONS,
        uid: meta.uid.unwrap_or_default(),
        gid: meta.gid.unwrap_or_default(),
        size: meta.size,
        inode: meta.inode,
        links: meta.links,
        device,
        mtime: to_file_time(meta.mtime),
        ctime: to_file_time(meta.ctime),
        target: target.as_os_str().as_encoded_bytes().to_vec(),
        xattrs: xattrs.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_survives_the_json_of_a_node() {
        let common = Entry {
            path: b"a\xff".to_vec(),
            uid: 1,
            gid: 2,
            inode: 3,
            links: 4,
            mtime: (-5, 6),
            ctime: (7, 8),
            xattrs: vec![("user.a".into(), vec![0, 255])],
            ..Entry::default()
        };
        let entries = [
            Entry {
                mode: 0o104755,
                size: 9,
                ..common.clone()
            },
            Entry {
                mode: 0o043777,
                ..common.clone()
            },
            Entry {
                mode: 0o120777,
                target: b"\xfe".to_vec(),
                ..common.clone()
            },
            Entry {
                mode: 0o020600,
                device: 259,
                ..common.clone()
            },
            Entry {
                mode: 0o140600,
                ..common
            },
        ];
        for entry in entries {
            let json = serde_json::to_string(&to_node(entry.path().as_os_str(), &entry)).unwrap();
            let node: Node = serde_json::from_str(&json).unwrap();
            assert_eq!(to_entry(Path::new(&node.name()), &node), entry);
        }
    }
}
