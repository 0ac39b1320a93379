//! Round trips of directories, and hostile archives.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use super::*;

/// Returns an archive with these names, types and link targets, none of which is checked.
fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, kind, target) in entries {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_entry_type(*kind);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        header.set_cksum();
        builder.append(&header, io::empty()).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn round_trip_keeps_contents_links_modes_and_times() {
    let source = tempfile::tempdir().unwrap();
    let source = source.path();
    let long = "n".repeat(200);
    let content = [vec![0; 300_000], vec![7], vec![0; 300_000]].concat();
    fs::create_dir(source.join(&long)).unwrap();
    fs::write(source.join("file"), &content).unwrap();
    fs::set_permissions(source.join("file"), fs::Permissions::from_mode(0o4750)).unwrap();
    fs::hard_link(source.join("file"), source.join(&long).join("hard")).unwrap();
    symlink("/a//b/./", source.join("short")).unwrap();
    symlink(&long, source.join("long")).unwrap();
    fs::write(source.join(".orlop-state"), "").unwrap();
    filetime::set_file_mtime(source.join(&long), FileTime::from_unix_time(1000, 0)).unwrap();

    let mut packed = Vec::new();
    pack(source, &mut packed).unwrap();
    let copy = tempfile::tempdir().unwrap();
    let copy = copy.path();
    let summary = extract(&mut packed.as_slice(), copy).unwrap();

    assert_eq!((summary.files, summary.bytes), (5, 600_001));
    assert!(fs::read(copy.join("file")).unwrap() == content);
    let file = copy.join("file").metadata().unwrap();
    assert_eq!((file.mode() & 0o7777, file.nlink()), (0o4750, 2));
    assert_eq!(copy.join("long").metadata().unwrap().mtime(), 1000);
    assert_eq!(
        copy.join("short").read_link().unwrap().as_os_str(),
        "/a//b/./"
    );
}

#[test]
fn hostile_archive_changes_nothing_outside() {
    use EntryType::{Directory, Link, Regular, Symlink};
    let cases: [&[(&str, EntryType, &str)]; 9] = [
        &[("../secret", Regular, "")],
        &[("up", Symlink, ".."), ("up/new", Regular, "")],
        &[
            ("up", Symlink, ".."),
            ("up", Directory, ""),
            ("up/new", Regular, ""),
        ],
        &[
            ("up", Directory, ""),
            ("up", Symlink, ".."),
            ("up/new", Regular, ""),
        ],
        &[("a", Symlink, "../secret"), ("a", Regular, "")],
        &[
            ("a", Regular, ""),
            ("a", Symlink, "../secret"),
            ("b", Link, "a"),
        ],
        &[("a", Link, "../secret")],
        &[("up", Symlink, ".."), ("a", Link, "up/secret")],
        &[(".", Symlink, ".."), ("new", Regular, "")],
    ];
    for entries in cases {
        let outer = tempfile::tempdir().unwrap();
        let secret = outer.path().join("secret");
        fs::write(&secret, "secret").unwrap();
        let root = outer.path().join("root");
        fs::create_dir(&root).unwrap();

        let result = extract(&mut archive(entries).as_slice(), &root);

        let found = secret.metadata().unwrap();
        let found = (found.len(), found.nlink(), found.mode() & 0o111);
        assert_eq!(found, (6, 1, 0), "{entries:?}: {result:?}");
        assert_eq!(
            fs::read_dir(outer.path()).unwrap().count(),
            2,
            "{entries:?}"
        );
    }
}

#[test]
fn archive_without_its_end_is_refused() {
    let whole = archive(&[("a", EntryType::Regular, "")]);
    read(&mut whole.as_slice(), &mut |_, _| Ok(())).unwrap();
    for length in [0, 100, 512] {
        let error = read(&mut &whole[..length], &mut |_, _| Ok(())).unwrap_err();
        assert_eq!(error.to_string(), "invalid archive: it is incomplete");
    }
}
