//! Tests of the packages, with this test's executable instead of `orlop`.

use std::collections::BTreeMap;
use std::io::Read;

use sha2::{Digest, Sha256};

use super::*;

fn build(client: Option<&str>) -> Build {
    let platform = platform::select(None, client).unwrap()[0];
    Build {
        platform,
        binary: b"binary".to_vec(),
        time: 1_700_000_000,
    }
}

fn executable() -> PathBuf {
    std::env::current_exe().unwrap()
}

fn elf() -> Elf {
    Elf::read(&executable()).unwrap()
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
    flate2::read::GzDecoder::new(content)
        .read_to_end(&mut plain)
        .unwrap();
    plain
}

#[test]
#[ignore = "needs readelf"]
fn packages_are_reproducible() {
    let make = || packages(&build(None), &executable()).unwrap();
    assert!(make() == make());
}

#[test]
#[ignore = "needs readelf"]
fn archive_contains_executable_units_and_examples() {
    let build = build(None);
    let files = files(&tar(&archive_entries(&build).unwrap(), build.time).unwrap());
    let folder = archive_name(build.platform);
    assert_eq!(
        files[&format!("{folder}/orlop")],
        (0o755, b"binary".to_vec())
    );
    assert!(files.contains_key(&format!("{folder}/systemd/orlop-server.service")));
    assert!(files.contains_key(&format!("{folder}/examples/web.yaml")));
    assert!(files.contains_key(&format!("{folder}/examples/guestbook/app/app.py")));
}

#[test]
fn client_has_one_archive_without_units() {
    let build = build(Some("windows-amd64"));
    let folder = format!("orlop-{VERSION}-windows-amd64");
    assert_eq!(package_names(build.platform), [format!("{folder}.tar.gz")]);
    let [archive] = &packages(&build, Path::new("unused")).unwrap()[..] else {
        panic!("not one package")
    };
    let expected =
        ["", "CHANGELOG.md", "LICENSE", "orlop.exe"].map(|name| format!("{folder}/{name}"));
    assert_eq!(
        files(&gunzip(archive)).into_keys().collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn release_workflow_builds_each_platform() {
    let workflow =
        fs::read_to_string(sources::root().join(".github/workflows/release.yml")).unwrap();
    for platform in platform::PLATFORMS {
        assert!(
            workflow.contains(&format!("flag: {}", platform.flag())),
            "{}",
            platform.name()
        );
    }
}

#[test]
#[ignore = "needs readelf"]
fn debian_package_has_control_and_data() {
    let package = deb::package(&build(None), &elf()).unwrap();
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
    assert!(
        text.contains("Package: orlop\n") && text.contains("\nDepends: libc6 (>= 2."),
        "{text}"
    );
    let data = files(&gunzip(&members["data.tar.gz"]));
    assert_eq!(data["usr/bin/orlop"], (0o755, b"binary".to_vec()));
    assert_eq!(data["etc/orlop/"].0, 0o700);
}

#[test]
#[ignore = "needs readelf"]
fn image_has_matching_digests_and_libraries() {
    let files_of_archive = files(&image::archive(&build(None), &elf()).unwrap());
    for (path, (_, content)) in &files_of_archive {
        if let Some(digest) = path
            .strip_prefix("blobs/sha256/")
            .filter(|digest| !digest.is_empty())
        {
            assert_eq!(digest, hex::encode(Sha256::digest(content)));
        }
    }
    let manifest: serde_json::Value =
        serde_json::from_slice(&files_of_archive["manifest.json"].1).unwrap();
    let layer = files(&gunzip(
        &files_of_archive[manifest[0]["Layers"][0].as_str().unwrap()].1,
    ));
    assert!(layer.contains_key("usr/bin/orlop"));
    assert!(layer.keys().any(|path| path.ends_with("/libc.so.6")));
}
