//! Tests of the archives of `ADD`.

use std::io::Write;

use tar::EntryType::{self, *};

use super::*;

/// An archive with the file `lf` as bzip2, xz and zstd write it.
const COMPRESSED: [&str; 3] = [
    "425a68393141592653595a176d8b0000317b84c980004040007d00000161649e0000008008200054420000068d0646a41ea69a1a06\
     47d6ac49488e91244f6cc527189a312e033faee893540432e1b744b0c1b70c9740e875446b033608fc5dc914e14241685db62c",
    "fd377a585a000004e6d6b4460200210116000000742fe5a3e007ff00405d0036197c1ba0a25137afc1156b1f467c43dce04769dcd7\
     e7cd4fd868c0da225f6efe0453b67703c09b9a477db22e4ff2eb3414545fd77ff4e1eea3598d646fa600007809c8ae84cc0b8f0001\
     5c80100000005cfbe659b1c467fb020000000004595a",
    "28b52ffd6400074d0200d4026c660030303030363434303030303030320000303130303331002030007573746172202000726f6f74\
     006869000a00fa817f688082a17000841f80e4400430688063e5323e8121c7ed4cd1",
];

/// Returns an archive of entries with a type, a name, and content or the target of a link.
fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (kind, name, data) in entries {
        let (link, content) = if matches!(kind, Symlink | Link) {
            (*data, "")
        } else {
            ("", *data)
        };
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(link).unwrap();
        header.set_entry_type(*kind);
        header.set_mode(if *kind == Directory { 0o755 } else { 0o644 });
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append(&header, content.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

fn add(
    fixture: &Fixture,
    file: &[u8],
    options: &CopyOptions,
    lower: &[PathBuf],
) -> Result<PathBuf, LayerError> {
    let from = fixture.layer("file=");
    fs::write(from.join("file"), file).unwrap();
    fixture.copy(&from, &Source::literal("file"), true, options, lower)
}

/// Compares all files after an `ADD` to `destination`, or the error.
#[track_caller]
fn check(file: &[u8], destination: &str, lower: &str, expected: &str) {
    let fixture = Fixture::new();
    let lower = [fixture.layer(lower)];
    let before = show(&lower);
    let result =
        add(&fixture, file, &to(destination), &lower).map(|layer| show(&[lower[0].clone(), layer]));
    assert_eq!(result.unwrap_or_else(|error| error.to_string()), expected);
    assert_eq!(show(&lower), before);
}

#[test]
#[ignore = "needs root"]
fn all_compressions_are_unpacked() {
    let plain = archive(&[(Regular, "lf", "hi")]);
    for file in COMPRESSED
        .map(|text| hex::decode(text).unwrap())
        .into_iter()
        .chain([gzip(&plain), plain])
    {
        check(&file, "/a", "", "a/, a/lf=hi");
        check(&[file, vec![0; 1024]].concat(), "/a", "", "a/, a/lf=hi");
    }
}

#[test]
#[ignore = "needs root"]
fn other_files_are_copied() {
    let fixture = Fixture::new();
    for file in [
        Vec::new(),
        b"BZh9".to_vec(),
        vec![b'1'; 2000],
        vec![0; 2000],
        gzip(&[b'1'; 2000]),
    ] {
        assert_eq!(
            fs::read(add(&fixture, &file, &to("/a"), &[]).unwrap().join("a")).unwrap(),
            file
        );
    }
}

#[test]
#[ignore = "needs root"]
fn damaged_archives_fail() {
    let fixture = Fixture::new();
    let plain = archive(&[(Regular, "f", &"1".repeat(2000))]);
    let mut corrupt = gzip(&plain);
    let checksum = corrupt.len() - 8;
    corrupt[checksum] ^= 1;
    let long_name = archive(&[
        (GNULongName, "name", &"1".repeat(2 << 20)),
        (Regular, "f", ""),
    ]);
    for file in [&plain[..1500], &corrupt, &long_name] {
        assert!(add(&fixture, file, &to("/"), &[]).is_err());
    }
}

#[test]
#[ignore = "needs root"]
fn entries_replace_files_and_follow_symlinks() {
    check(
        &archive(&[(Directory, "./", ""), (Regular, "./l/f", "1")]),
        "/",
        "d/ 700, l->d",
        "d/ 700, d/f=1, l->d",
    );
    check(
        &archive(&[(Directory, "l", ""), (Regular, "d", "1")]),
        "/",
        "d/, d/f=1, l->d",
        "d=1, l/",
    );
    check(
        &archive(&[
            (Regular, "d/g", ""),
            (Regular, "d", ""),
            (Directory, "d", ""),
        ]),
        "/",
        "d/, d/f=1",
        "d/",
    );
    check(
        &archive(&[(Regular, "f", "1"), (Link, "g", "f"), (Link, "f", "f")]),
        "/",
        "",
        "f=1, g=1",
    );
}

#[test]
#[ignore = "needs root"]
fn entries_stay_in_the_destination() {
    let through = |target| archive(&[(Symlink, "l", target), (Regular, "l/f", "1")]);
    check(&through("/x"), "/a", "", "a/, a/l->/x, a/x/, a/x/f=1");
    check(&through("../../.."), "/a", "", "a/, a/f=1, a/l->../../..");
    check(
        &archive(&[(Symlink, "l", "/f"), (Regular, "/l", "1")]),
        "/",
        "f=2",
        "f=2, l=1",
    );
    let outside = "\"/a\": the archive's entry \"b/../../f\" is outside of this destination";
    check(&archive(&[(Regular, "b/../../f", "")]), "/a", "", outside);
    let not_copied = "\"/g\": it is a hard link to \"/etc/passwd\", which was not copied";
    check(
        &archive(&[(Link, "g", "/etc/passwd")]),
        "/",
        "etc/, etc/passwd=1",
        not_copied,
    );
    check(
        &archive(&[(Symlink, "l", "/etc"), (Link, "g", "l/passwd")]),
        "/",
        "",
        not_copied,
    );
}

#[test]
#[ignore = "needs root"]
fn archives_delete_nothing() {
    check(
        &archive(&[(Regular, ".wh.f", "")]),
        "/",
        "f=1",
        ".wh.f=, f=1",
    );
    let refused =
        "\"/f\": a layer cannot contain the character device 0:0, which marks a deleted file";
    check(&archive(&[(Char, "f", "")]), "/", "f=1", refused);
    let opaque = archive(&[
        (XHeader, "x", "41 SCHILY.xattr.trusted.overlay.opaque=y\n"),
        (Directory, "d", ""),
    ]);
    check(&opaque, "/", "d/, d/f=1", "d/, d/f=1");
}

#[test]
#[ignore = "needs root"]
fn an_export_can_be_added() {
    let fixture = Fixture::new();
    let long = "n".repeat(200);
    let files = format!("a=1, d/ 700 3000000:2, d/{long}=1 4755, l->./{long}//x, p|");
    let layer = fixture.layer(&files);
    set_xattr(
        &layer.join("d").join(&long),
        "security.capability",
        &CAPABILITIES,
    );
    let mut file = Vec::new();
    export(&stack(&layer), &mut file, &budget()).unwrap();
    let added = add(&fixture, &file, &to("/"), &[]).unwrap();
    assert_eq!(
        metadata(&added, &format!("d/{long}"))
            .xattrs
            .into_values()
            .collect::<Vec<_>>(),
        [CAPABILITIES]
    );
    assert_eq!(show(&[added]), files);

    let options = CopyOptions {
        chown: Some("5".into()),
        ..to("/x")
    };
    assert!(
        outcome(add(&fixture, &file, &options, &[])).starts_with("x/ 5:5, x/a=1 5:5, x/d/ 700 5:5")
    );
}
