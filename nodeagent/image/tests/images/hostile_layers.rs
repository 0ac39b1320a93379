//! Tests of layers that try to exhaust the node, or to control overlayfs.

use std::io::{self, Read};

use super::*;

pub fn endless_layers_are_stopped() {
    let unpack = |source: &mut dyn Read| {
        let dir = tempfile::tempdir().unwrap();
        unpack::unpack(source, dir.path()).unwrap_err()
    };
    let padded = Layer::new().file("a", "").bytes();
    assert!(
        unpack(&mut padded.chain(io::repeat(0)))
            .to_string()
            .contains("follows the last entry")
    );

    let _full = FullDisk::start();
    let mut header = tar::Header::new_gnu();
    header.set_path("large").unwrap();
    header.set_size(64 << 20);
    header.set_cksum();
    assert_eq!(
        unpack(&mut header.as_bytes().chain(io::repeat(0))).kind(),
        io::ErrorKind::StorageFull
    );
    let many = (0..100)
        .fold(Layer::new(), |layer, number| layer.dir(&number.to_string()))
        .bytes();
    assert_eq!(
        unpack(&mut many.as_slice()).kind(),
        io::ErrorKind::StorageFull
    );
}

pub fn attributes_are_set_except_those_of_overlayfs() {
    // CAP_DAC_OVERRIDE and CAP_FOWNER, whose bits are a newline.
    let capabilities = [&[1, 0, 0, 2, b'\n'][..], &[0; 15]].concat();
    let mut layer = Layer::new().file("padded", "1");
    let records: [(&str, &[u8]); 2] = [
        ("SCHILY.xattr.security.capability", &capabilities),
        ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
    ];
    layer.0.append_pax_extensions(records).unwrap();
    let (dir, outcome) = unpack_layer(layer.file("a", "").file("b", ""));
    outcome.unwrap();
    let read = |file: &str, name: &str| {
        let mut value = [0; 64];
        let length =
            rustix::fs::getxattr(dir.path().join("root").join(file), name, &mut value[..]).ok()?;
        Some(value[..length].to_vec())
    };
    assert_eq!(read("a", "security.capability"), Some(capabilities));
    assert_eq!(
        (
            read("a", "trusted.overlay.redirect"),
            read("b", "security.capability")
        ),
        (None, None)
    );
}

pub fn owner_does_not_wrap_around_to_root() {
    let mut layer = Layer::new();
    layer
        .0
        .append_pax_extensions([("uid", &b"4294967296"[..])])
        .unwrap();
    assert!(
        unpack_layer(layer.file("a", ""))
            .1
            .unwrap_err()
            .to_string()
            .contains("invalid owner")
    );
}
