//! Uploads and switches in a temporary directory.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use directory_core::{Change, Content, Entry, FILES, Layout, Record, Request, Version};
use rustix::process::{getegid, geteuid};

use crate::files::WaitingWriter;
use crate::{Store, Switched, respond, switch};

struct Volume {
    root: tempfile::TempDir,
    store: Store,
}

/// Returns no entry for an empty text, a directory for `/`, and otherwise a file.
fn entry(text: &str) -> Option<Entry> {
    let content = match text {
        "" => return None,
        "/" => Content::Directory,
        _ => Content::copy(&mut text.as_bytes(), &mut io::sink()).unwrap(),
    };
    Some(Entry {
        content,
        mode: 0o750,
        owner: (geteuid().as_raw(), getegid().as_raw()),
        mtime: 0,
    })
}

impl Volume {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let store = Store::new(root.path(), Layout::Nested);
        Self { root, store }
    }

    /// Begins a version with rows of path, before and after. Returns the input of its upload.
    fn begin(&self, id: &str, parent: &str, rows: &[[&str; 3]]) -> String {
        switch(&self.store, parent).unwrap();
        let changes = rows.iter().map(|[path, before, after]| Change {
            path: (*path).to_owned(),
            before: entry(before),
            after: entry(after),
            is_forced: id == "forced",
        });
        let version = Version {
            parent: parent.to_owned(),
            changes: changes.collect(),
            record: Record::default(),
        };
        let input = serde_json::to_vec(&version).unwrap();
        let mut output = Vec::new();
        respond(
            &self.store,
            &Request::Begin(id.to_owned()),
            &mut &input[..],
            &mut output,
        )
        .unwrap();

        let missing: Vec<usize> = serde_json::from_slice(&output).unwrap();
        let bytes: String = missing.iter().map(|position| rows[*position][2]).collect();
        format!("{missing:?}\n{bytes}")
    }

    fn upload(&self, id: &str, input: &str) -> io::Result<()> {
        let request = Request::Upload {
            id: id.to_owned(),
            is_unused: false,
        };
        respond(
            &self.store,
            &request,
            &mut input.as_bytes(),
            &mut io::sink(),
        )
    }

    fn add(&self, id: &str, parent: &str, rows: &[[&str; 3]]) {
        self.upload(id, &self.begin(id, parent, rows)).unwrap();
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(FILES).join(path)
    }

    /// Switches, and returns the contents of `a`, `b` and `b/c`.
    fn files_at(&self, id: &str) -> [String; 3] {
        switch(&self.store, id).unwrap();
        ["a", "b", "b/c"].map(|path| fs::read_to_string(self.path(path)).unwrap_or_default())
    }
}

#[test]
fn every_version_is_reached_from_every_other_version() {
    let volume = Volume::new();
    volume.add("v1", "none", &[["a", "", "1"], ["b", "", "1"]]);
    volume.add(
        "v2",
        "v1",
        &[["a", "1", "2"], ["b", "1", "/"], ["b/c", "", "2"]],
    );
    volume.add("v3", "v1", &[["a", "1", ""]]);
    let expected = [
        ("none", ["", "", ""]),
        ("v1", ["1", "1", ""]),
        ("v2", ["2", "", "2"]),
        ("v3", ["", "1", ""]),
    ];
    for first in expected {
        for (id, files) in expected.into_iter().flat_map(|second| [first, second]) {
            assert_eq!(volume.files_at(id), files, "{id}");
        }
    }
}

#[test]
fn rollback_leaves_what_the_service_has_written() {
    let volume = Volume::new();
    volume.add("v1", "none", &[["a", "", "1"], ["b", "", "/"]]);
    volume.files_at("v1");
    fs::write(volume.path("a"), "x").unwrap();
    fs::write(volume.path("b/c"), "y").unwrap();

    let skipped = BTreeSet::from(["a".to_owned()]);
    assert_eq!(
        switch(&volume.store, "none").unwrap(),
        Switched::Done(skipped)
    );
    assert_eq!(volume.files_at("none"), ["x", "", "y"]);
}

#[test]
fn interrupted_upload_is_not_used_and_continues() {
    let volume = Volume::new();
    let rows = [["a", "", "1"], ["b", "", "23"]];
    let input = volume.begin("v1", "none", &rows);
    volume
        .upload("v1", input.trim_end_matches('3'))
        .unwrap_err();
    assert_eq!(
        switch(&volume.store, "v1").unwrap(),
        Switched::UnknownVersion
    );

    assert_eq!(volume.begin("v1", "none", &rows), "[1]\n23");
    volume.add("v1", "none", &rows);
    assert_eq!(volume.files_at("v1"), ["1", "23", ""]);
}

#[test]
fn interrupted_switch_ends_in_either_direction() {
    for (target, expected) in [("v1", ["1", "1", ""]), ("v2", ["2", "2", ""])] {
        let volume = Volume::new();
        volume.add("v1", "none", &[["a", "", "1"], ["b", "", "1"]]);
        volume.add("v2", "v1", &[["a", "1", "2"], ["b", "1", "2"]]);
        let obstacle = volume.store.version("v2").unwrap().join("1.before");
        fs::create_dir(&obstacle).unwrap();
        switch(&volume.store, "v2").unwrap_err();
        assert!(!volume.store.is_at(target).unwrap());

        fs::remove_dir(obstacle).unwrap();
        assert_eq!(volume.files_at(target), expected);
    }
}

#[test]
fn links_of_the_service_are_not_followed() {
    let volume = Volume::new();
    let outside = tempfile::tempdir().unwrap();
    volume.files_at("none");
    std::os::unix::fs::symlink(outside.path(), volume.path("b")).unwrap();
    volume.add("v1", "none", &[["b", "", "/"], ["b/c", "", "1"]]);
    assert_eq!(volume.files_at("v1"), ["", "", ""]);
}

#[test]
fn restored_files_at_the_root_become_live() {
    let volume = Volume::new();
    fs::write(volume.root.path().join("a"), "1").unwrap();
    assert_eq!(volume.files_at("v1"), ["1", "", ""]);
}

#[test]
fn number_of_versions_is_bounded() {
    let volume = Volume::new();
    let mut parent = "none".to_owned();
    for id in (0..16).map(|number| format!("v{number}")) {
        volume.add(&id, &parent, &[]);
        volume.files_at(&id);
        parent = id;
    }
    assert!(!volume.store.version("v2").unwrap().exists());
    assert_eq!(
        switch(&volume.store, "v5").unwrap(),
        Switched::Done(BTreeSet::new())
    );
}

#[test]
fn file_that_has_grown_is_not_read() {
    let volume = Volume::new();
    volume.add("v1", "none", &[["a", "", "1"]]);
    volume.files_at("v1");
    fs::File::create(volume.path("a"))
        .unwrap()
        .set_len(1 << 40)
        .unwrap();

    switch(&volume.store, "none").unwrap();
    assert!(volume.path("a").exists());
}

#[test]
fn nesting_ends_although_renames_move_nothing() {
    let volume = Volume::new();
    let [file, nesting] = ["x", ".orlop-nesting"].map(|name| volume.root.path().join(name));
    fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink(".", &nesting).unwrap();
    switch(&volume.store, "none").unwrap_err();

    fs::remove_file(&nesting).unwrap();
    fs::create_dir(&nesting).unwrap();
    fs::hard_link(file, nesting.join("x")).unwrap();
    switch(&volume.store, "none").unwrap_err();
}

#[test]
fn rollback_keeps_all_added_files_if_the_service_has_changed_any() {
    let volume = Volume::new();
    volume.add("v1", "none", &[["a", "", "1"], ["b", "", "1"]]);
    volume.files_at("v1");
    fs::write(volume.path("a"), "x").unwrap();
    assert_eq!(volume.files_at("none"), ["x", "1", ""]);
    assert_eq!(volume.files_at("v1"), ["x", "1", ""]);
}

#[test]
fn only_a_forced_change_replaces_what_the_service_wrote_at_its_end() {
    for (id, expected) in [("v2", "saved"), ("forced", "2")] {
        let volume = Volume::new();
        volume.add("v1", "none", &[["a", "", "1"]]);
        volume.add(id, "v1", &[["a", "1", "2"]]);
        fs::write(volume.path("a"), "saved").unwrap();
        assert_eq!(volume.files_at(id), [expected, "", ""]);
        assert_eq!(volume.files_at("v1"), ["saved", "", ""]);
    }
}

#[test]
fn write_waits_until_a_thin_volume_has_space() {
    struct Thin {
        is_full: bool,
    }
    impl io::Write for Thin {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if std::mem::take(&mut self.is_full) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    Content::copy(
        &mut "1".as_bytes(),
        &mut WaitingWriter(Thin { is_full: true }),
    )
    .unwrap();
}
