//! Tests of upper directories: their conversion to layers, and their archives.

use std::slice::from_ref;

use cri::IdMapping;
use oci::Digest;

use super::*;

const MAPPING: Option<IdMapping> = Some(IdMapping { host_id: 100_000 });

/// Returns the names in an uncompressed archive.
fn names(archive: &[u8]) -> String {
    let mut archive = tar::Archive::new(archive);
    let names = archive
        .entries()
        .unwrap()
        .map(|entry| entry.unwrap().path().unwrap().display().to_string());
    names.collect::<Vec<_>>().join(", ")
}

#[test]
#[ignore = "needs root"]
fn owners_and_capabilities_are_shifted_back() {
    let fixture = Fixture::new();
    let lower = fixture.layer("d/, d/old=1, gone=1, socket=1");
    let upper = fixture
        .layer("d/* 100000:100000, d/f=1 6755 100001:100002, gone!, l->d 100003:100003, new/*");
    fs::hard_link(upper.join("d/f"), upper.join("g")).unwrap();
    let revision_3 = [&[1, 0, 0, 3], &CAPABILITIES[4..], &100_000u32.to_le_bytes()].concat();
    set_xattr(&upper.join("g"), "security.capability", &revision_3);
    set_xattr(&upper.join("d"), "trusted.overlay.origin", b"1");
    rustix::fs::mknodat(
        CWD,
        upper.join("socket"),
        FileType::Socket,
        Mode::empty(),
        0,
    )
    .unwrap();
    let time = metadata(&upper, "g").mtime;

    normalize(&upper, from_ref(&lower), MAPPING, &[], &budget()).unwrap();
    assert_eq!(
        show(&[lower, upper.clone()]),
        "d/, d/f=1 6755 1:2, g=1 6755 1:2, l->d 3:3, new/"
    );
    let xattr = |path: &str, name: &str| {
        let mut value = [0u8; 32];
        rustix::fs::getxattr(upper.join(path), name, &mut value[..])
            .ok()
            .map(|length| value[..length].to_vec())
    };
    assert_eq!(xattr("g", "security.capability").unwrap(), CAPABILITIES);
    assert_eq!(
        (
            xattr("d", "trusted.overlay.origin"),
            xattr("new", OPAQUE_ATTRIBUTE)
        ),
        (None, None)
    );
    assert_eq!(metadata(&upper, "g").mtime, time);
}

#[test]
#[ignore = "needs root"]
fn acls_are_shifted_back_and_copied_but_not_packed() {
    const NAME: &str = "system.posix_acl_access";
    // The version, and then the owner, `user`, the group, the mask and others, who all may read.
    let acl = |user: u32| {
        let entries = [
            (1, u32::MAX),
            (2, user),
            (4, u32::MAX),
            (16, u32::MAX),
            (32, u32::MAX),
        ];
        let words = entries
            .into_iter()
            .flat_map(|(tag, id): (u32, u32)| [tag | (4 << 16), id]);
        Vec::from_iter([2u32].into_iter().chain(words).flat_map(u32::to_le_bytes))
    };
    let fixture = Fixture::new();
    let upper = fixture.layer("f=1 100000:100000");
    set_xattr(&upper.join("f"), NAME, &acl(100_033));

    normalize(&upper, &[], MAPPING, &[], &budget()).unwrap();
    assert_eq!(
        metadata(&upper, "f").xattrs,
        Xattrs::from([(NAME.into(), acl(33))])
    );

    let options = CopyOptions {
        chmod: Some("750".parse().unwrap()),
        ..to("/")
    };
    let copied = fixture
        .copy(&upper, &Source::literal("f"), false, &options, &[])
        .unwrap();
    let file = metadata(&copied, "f");
    assert_eq!((file.mode, file.xattrs.len()), (0o750, 1));

    let mut archive = Vec::new();
    export(&stack(&copied), &mut archive, &budget()).unwrap();
    assert!(!String::from_utf8_lossy(&archive).contains(NAME));
}

#[test]
#[ignore = "needs root"]
fn owners_above_65535_are_found() {
    let fixture = Fixture::new();
    let find = |files: &str| find_unmapped_owner(&fixture.layer(files), &budget()).unwrap();
    assert_eq!(find("d/, d/f=1 65535:65535, gone!"), None);
    assert_eq!(find("d/, d/f=1 0:65536"), Some("d/f".into()));
}

#[test]
#[ignore = "needs root"]
fn mount_points_are_removed() {
    let check = |lower: &str, upper: &str, expected: &str| {
        let fixture = Fixture::new();
        let lower = [fixture.layer(lower)];
        let upper = fixture.layer(upper);
        let targets = ["/a/b/c".into()];
        let mut archive = Vec::new();
        pack_changes(&upper, &lower, None, &targets, &mut archive, &budget()).unwrap();
        normalize(&upper, &lower, None, &targets, &budget()).unwrap();
        assert_eq!(show(from_ref(&upper)), expected);
        let mut normalized = Vec::new();
        pack_changes(&upper, &lower, None, &[], &mut normalized, &budget()).unwrap();
        assert_eq!(names(&archive), names(&normalized));
    };
    check(
        "",
        "a/, a/b/, a/b/c=, dev/, etc/, etc/hostname=, etc/hosts=, etc/resolv.conf=, proc/, sys/",
        "",
    );
    check("etc/", "etc/, etc/hosts=", "");
    check("etc/", "etc/ 700, etc/hosts=", "etc/ 700");
    check("", "a/, a/b/, a/b/c/, a/f=", "a/, a/f=");
    check("a->/x, x/", "x/, x/b/, x/b/c/", "");
    check("a/, a/f=1", "a/*, a/b/, a/b/c/", "a/");
    check("a/, a/f=1", "a/, a/b/, a/b/c/, a/f!", "a/");
}

/// CVE-2024-23652: the command replaces the parent of a mount point with a symlink.
#[test]
#[ignore = "needs root"]
fn mount_points_are_not_removed_through_symlinks() {
    let fixture = Fixture::new();
    let host = fixture.layer("b/, b/c= 100001:100001");
    let upper = fixture.layer(&format!("a->{0}, etc->{0}", host.display()));
    normalize(&upper, &[], MAPPING, &["/a/b/c".into()], &budget()).unwrap();
    assert_eq!(show(&[host]), "b/, b/c= 100001:100001");
    assert!(upper.join("a").is_symlink());
}

#[test]
#[ignore = "needs root"]
fn packed_layers_unpack_to_the_same_files() {
    let fixture = Fixture::new();
    let lower = fixture.layer("a=1, d/, d/f=1");
    let long = "n".repeat(101);
    let layer = fixture.layer(&format!("a!, d/* 700, d/{long}=1 4755 1:2, l->{long}, p|"));
    fs::hard_link(layer.join("d").join(&long), layer.join("h")).unwrap();
    set_xattr(&layer.join("h"), "user.name", b"value");
    let mut archive = Vec::new();
    let packed = pack(&layer, &mut archive, None, &budget()).unwrap();
    assert_eq!(
        (packed.digest, packed.size, packed.is_empty),
        (Digest::of(&archive), archive.len() as u64, false)
    );

    let unpacked = fixture.layer("");
    let diff_id =
        image_store::unpack::unpack_onto(&archive[..], &unpacked, from_ref(&lower)).unwrap();
    assert_eq!(diff_id, packed.diff_id.to_string());
    assert!(metadata(&unpacked, "h").inode.is_some());
    assert_eq!(
        metadata(&unpacked, "h").xattrs,
        metadata(&layer, "h").xattrs
    );
    assert_eq!(show(&[lower.clone(), unpacked]), show(&[lower, layer]));
}

#[test]
#[ignore = "needs root"]
fn an_epoch_makes_digests_reproducible() {
    let fixture = Fixture::new();
    let layers = ["a=1, b=2", "b=2, a=1"].map(|files| fixture.layer(files));
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1000);
    fs::File::open(layers[0].join("a"))
        .unwrap()
        .set_modified(time)
        .unwrap();
    let digests = |epoch| {
        layers
            .each_ref()
            .map(|layer| pack(layer, Vec::new(), epoch, &budget()).unwrap().digest)
    };
    let [first, second] = digests(Some(1000));
    let [earlier, later] = digests(Some(1001));
    assert!(first == second && earlier != later);
    assert!(
        pack(&fixture.layer(""), Vec::new(), None, &budget())
            .unwrap()
            .is_empty
    );
}

#[test]
#[ignore = "needs root"]
fn files_that_a_layer_cannot_have_are_refused() {
    let fixture = Fixture::new();
    let error = |layer: &Path| {
        pack(layer, Vec::new(), None, &budget())
            .unwrap_err()
            .to_string()
    };
    assert!(error(&fixture.layer(".wh.a=")).contains("marks a deletion"));
    let renamed = fixture.layer("d/");
    set_xattr(&renamed.join("d"), "trusted.overlay.redirect", b"/e");
    assert!(error(&renamed).contains("overlay.redirect_dir=N"));
}

/// Output that changes the container's files while they are packed.
struct Racing<F>(Vec<u8>, Option<F>);

impl<F: FnOnce()> std::io::Write for Racing<F> {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        if let Some(change) = self.1.take() {
            change();
        }
        self.0.write(data)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
#[ignore = "needs root"]
fn a_running_container_cannot_redirect_the_packing() {
    let fixture = Fixture::new();
    let host = fixture.layer("b=secret, c=secret");
    let upper = fixture.layer("d/, d/a=, d/b=1, e=1 100001:100001");
    // Larger than the buffer, so that the output is written to before `d/b` is read.
    fs::write(upper.join("d/a"), vec![0; 1 << 20]).unwrap();
    let swap = || {
        fs::rename(upper.join("d"), upper.join("moved")).unwrap();
        symlink(&host, upper.join("d")).unwrap();
    };
    let mut output = Racing(Vec::new(), Some(swap));
    pack_changes(&upper, &[], MAPPING, &[], &mut output, &budget()).unwrap();
    assert_eq!(names(&output.0), "d/, d/a, e");
    let mut archive = tar::Archive::new(&output.0[..]);
    assert_eq!(
        archive
            .entries()
            .unwrap()
            .last()
            .unwrap()
            .unwrap()
            .header()
            .uid()
            .unwrap(),
        1
    );
    assert_eq!(metadata(&upper, "e").uid, 100_001);
}
