//! Tests of the packages, with this test's executable instead of `orlop`.

use std::collections::BTreeMap;
use std::io::Read;

use super::*;

fn release() -> Release {
    let path = std::env::current_exe().unwrap();
    Release {
        architecture: selected(None).unwrap()[0],
        binary: b"binary".to_vec(),
        elf: Elf::read(&path).unwrap(),
        time: 1_700_000_000,
    }
}

/// Returns the files of a tar archive with their mode and content.
fn files(archive: &[u8]) -> BTreeMap<String, (u32, Vec<u8>)> {
    let mut archive = tar::Archive::new(archive);
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        let path = entry.path().unwrap().to_string_lossy().into_owned();
        (path, (entry.header().mode().unwrap(), content))
    });
    entries.collect()
}

fn gunzip(content: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(content).read_to_end(&mut plain).unwrap();
    plain
}

#[test]
#[ignore = "needs readelf"]
fn packages_are_reproducible() {
    let release = release();
    assert!(packages(&release).unwrap() == packages(&release).unwrap());
}

#[test]
#[ignore = "needs readelf"]
fn archive_contains_executable_units_and_examples() {
    let release = release();
    let files = files(&tar(&archive_entries(&release, "orlop-1").unwrap(), release.time).unwrap());
    assert_eq!(files["orlop-1/orlop"], (0o755, b"binary".to_vec()));
    assert!(files.contains_key("orlop-1/systemd/orlop-server.service"));
    assert!(files.contains_key("orlop-1/examples/web.yaml"));
}

#[test]
#[ignore = "needs readelf"]
fn debian_package_has_control_and_data() {
    let package = deb::package(&release()).unwrap();
    let mut rest = package.strip_prefix(b"!<arch>\n").unwrap();
    let mut members = BTreeMap::new();
    while !rest.is_empty() {
        let (header, content) = rest.split_at(60);
        let field = |range| std::str::from_utf8(&header[range]).unwrap().trim();
        let size: usize = field(48..58).parse().unwrap();
        members.insert(field(0..16).to_owned(), content[..size].to_vec());
        rest = &content[size + size % 2..];
    }
    assert_eq!(members["debian-binary"], b"2.0\n");
    let control = files(&gunzip(&members["control.tar.gz"]));
    let text = String::from_utf8(control["control"].1.clone()).unwrap();
    assert!(text.contains("Package: orlop\n") && text.contains("\nDepends: libc6 (>= 2."), "{text}");
    let data = files(&gunzip(&members["data.tar.gz"]));
    assert_eq!(data["usr/bin/orlop"], (0o755, b"binary".to_vec()));
    assert_eq!(data["etc/orlop/"].0, 0o700);
}

#[test]
#[ignore = "needs readelf"]
fn image_has_matching_digests_and_libraries() {
    let files_of_archive = files(&image::archive(&release()).unwrap());
    for (path, (_, content)) in &files_of_archive {
        if let Some(digest) = path.strip_prefix("blobs/sha256/").filter(|digest| !digest.is_empty()) {
            assert_eq!(digest, hex::encode(Sha256::digest(content)));
        }
    }
    let manifest: serde_json::Value = serde_json::from_slice(&files_of_archive["manifest.json"].1).unwrap();
    let layer = files(&gunzip(&files_of_archive[manifest[0]["Layers"][0].as_str().unwrap()].1));
    assert!(layer.contains_key("usr/bin/orlop"));
    assert!(layer.keys().any(|path| path.ends_with("/libc.so.6")));
}
