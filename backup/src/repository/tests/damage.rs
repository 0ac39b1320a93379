//! Tests that damage each kind of file of a repository.

use std::fs;
use std::path::PathBuf;

use rustic_core::repofile::BlobType;

use super::super::blobs::pack_of;
use super::*;

/// Volume of the tests. An empty content stands for a directory.
const VOLUME: [(&str, &str); 3] = [("a", "first"), ("dir", ""), ("dir/b", "second")];

struct Fixture {
    directory: tempfile::TempDir,
    repository: Repository,
}

fn root_in(manifest: &Manifest) -> Option<Result<Root>> {
    Some(Root::of_volume("pvc-1", &manifest.volumes["pvc-1"]))
}

fn paths(names: &[&str]) -> Paths {
    names.iter().map(PathBuf::from).collect()
}

fn flip_bit((file, offset): &(PathBuf, usize)) {
    let mut data = fs::read(file).unwrap();
    data[*offset] ^= 1;
    fs::write(file, data).unwrap();
}

impl Fixture {
    fn new() -> Self {
        let (directory, repository) = create();
        Self {
            directory,
            repository,
        }
    }

    /// Forgets all that is not in the storage, as the next command does.
    fn reopen(&mut self) {
        self.repository.damaged_packs.get_mut().clear();
        self.repository.reload().unwrap();
    }

    fn back_up(&mut self, volume: &[(&'static str, &'static str)]) -> Backup {
        let contents = [&[("", "")], volume].concat();
        let entries = contents.iter().map(|(path, content)| Entry {
            path: path.as_bytes().to_vec(),
            mode: if content.is_empty() {
                0o040700
            } else {
                0o100600
            },
            size: content.len() as u64,
            inode: 1,
            ..Entry::default()
        });
        let entries = entries.collect();
        let files = Files {
            entries,
            open: Box::new(move |index| Box::new(contents[index].1.as_bytes())),
        };

        self.reopen();
        self.repository.avoid_damage(false).unwrap();
        let backup = write_files(&mut self.repository, files).unwrap();
        self.repository.finish_repair().unwrap();
        backup
    }

    fn damaged(&mut self, backup: &Backup) -> Paths {
        self.reopen();
        let root = root_in(&backup.manifest).unwrap().unwrap();
        self.repository.damaged_paths(&root).unwrap()
    }

    fn file(&self, folder: &str, id: Id) -> PathBuf {
        self.directory
            .path()
            .join(folder)
            .join(id.to_hex().as_str())
    }

    /// Returns the pack and the offset of the blob of a file or a directory.
    fn blob(&self, backup: &Backup, path: &str) -> (PathBuf, usize) {
        let tree = backup.manifest.volumes["pvc-1"].tree.parse().unwrap();
        let node = self
            .repository
            .node(tree, &format!("/volumes/pvc-1/{path}"))
            .unwrap();
        let index = &self.repository.inner;
        let entry = match node.subtree {
            Some(tree) => index.get_index_entry(&tree).unwrap(),
            None => index.get_index_entry(&node.content.unwrap()[0]).unwrap(),
        };
        (self.pack(*entry.pack), entry.location.offset as usize)
    }

    fn pack(&self, id: Id) -> PathBuf {
        self.file(&format!("data/{}", &id.to_hex()[..2]), id)
    }

    fn assert_intact(&mut self) {
        self.reopen();
        assert!(self.repository.verify().unwrap().is_empty());
        assert!(self.repository.damaged_packs.lock().is_empty());
        assert!(self.repository.damaged_files.all().is_empty());
    }
}

#[test]
fn next_backup_repairs_files_and_directories() {
    let mut fixture = Fixture::new();
    let backup = fixture.back_up(&VOLUME);

    for path in ["a", "dir/b", "dir", ""] {
        flip_bit(&fixture.blob(&backup, path));
        assert_eq!(fixture.damaged(&backup), paths(&[path]));
        fixture.back_up(&VOLUME);
        fixture.assert_intact();
    }

    // A truncated pack keeps its first blob.
    let (pack, offset) = fixture
        .blob(&backup, "a")
        .max(fixture.blob(&backup, "dir/b"));
    fs::write(&pack, &fs::read(&pack).unwrap()[..offset]).unwrap();
    assert_eq!(fixture.damaged(&backup).len(), 1);
    fixture.back_up(&VOLUME);
    fixture.assert_intact();

    // A backup notices a missing pack by itself.
    for path in ["a", "dir"] {
        fs::remove_file(fixture.blob(&backup, path).0).unwrap();
        fixture.back_up(&VOLUME);
        fixture.assert_intact();
    }
}

#[test]
fn repair_loses_no_intact_blob() {
    let mut fixture = Fixture::new();
    let backup = fixture.back_up(&VOLUME);
    let blob = fixture.blob(&backup, "a");
    flip_bit(&blob);
    assert_eq!(fixture.repository.verify_backup(&backup).unwrap().len(), 1);

    // The volume no longer has either file of the pack.
    fixture.back_up(&[("c", "third")]);
    assert_eq!(keep(&mut fixture.repository, 2).len(), 2);
    assert_eq!(fixture.damaged(&backup), paths(&["a"]));

    fixture.back_up(&VOLUME[..1]);
    assert!(!blob.0.exists());
    fixture.assert_intact();
}

#[test]
fn alternative_is_the_newest_backup_that_can_be_read() {
    let mut fixture = Fixture::new();
    let [_, intact, also_damaged, _, newest] =
        ["1", "22", "333", "4444", "4444"].map(|content| fixture.back_up(&[("a", content)]));
    flip_bit(&fixture.blob(&also_damaged, "a"));
    flip_bit(&fixture.blob(&newest, "a"));

    let damaged = fixture.damaged(&newest);
    let found = fixture
        .repository
        .find_intact(&newest, &damaged, &root_in)
        .unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!((&found[0].0.id, &found[0].1), (&intact.id, &paths(&["a"])));
}

#[test]
fn lost_index_costs_no_file() {
    let mut fixture = Fixture::new();
    let backup = fixture.back_up(&VOLUME);

    for is_deleted in [false, true] {
        flip_bit(&fixture.blob(&backup, "a"));
        for file in fs::read_dir(fixture.directory.path().join("index")).unwrap() {
            let path = file.unwrap().path();
            if is_deleted {
                fs::remove_file(path).unwrap();
            } else {
                flip_bit(&(path, 20));
            }
        }

        // The second command knows that the pack is damaged, and still finds its intact blob.
        for _ in 0..2 {
            assert_eq!(fixture.damaged(&backup), paths(&["a"]));
        }
        fixture.back_up(&VOLUME);
        fixture.assert_intact();
    }
}

#[test]
fn damaged_snapshot_costs_no_file() {
    let mut fixture = Fixture::new();
    let older = fixture.back_up(&VOLUME);
    let volume = fixture
        .repository
        .snapshots_of("/volumes/pvc-1")
        .next()
        .unwrap()
        .id;
    flip_bit(&(fixture.file("snapshots", *volume), 20));
    assert!(fixture.damaged(&older).is_empty());
    assert!(fixture.repository.find(None, Wanted::default()).is_ok());
    let newest = fixture.back_up(&[("c", "third")]);
    keep(&mut fixture.repository, 2);
    fixture.assert_intact();

    // The older backup does not silently take the place of the newest backup.
    flip_bit(&(fixture.file("snapshots", *newest.snapshot.id), 20));
    fixture.reopen();
    let orphan = newest.snapshot.tree.to_string();
    for id in [None, Some(newest.id.as_str())] {
        let error = fixture
            .repository
            .find(id, Wanted::default())
            .err()
            .unwrap();
        assert!(
            error.to_string().contains(&format!("--backup {orphan}")),
            "{error}"
        );
    }
    let found = fixture
        .repository
        .find(Some(&orphan), Wanted::default())
        .unwrap();
    assert_eq!(found.manifest, newest.manifest);

    fixture
        .repository
        .delete_backups(&[newest.id], true)
        .unwrap();
    fixture.assert_intact();
}

#[test]
fn failure_of_the_storage_is_no_damage() {
    let mut fixture = Fixture::new();
    let backup = fixture.back_up(&VOLUME);
    let pack = pack_of(
        &fixture.repository.inner,
        BlobType::Tree,
        *backup.snapshot.tree,
    )
    .unwrap();

    // An unmounted file system has neither the pack nor any other file.
    fs::remove_file(fixture.pack(pack)).unwrap();
    fs::remove_file(fixture.directory.path().join("config")).unwrap();
    let error = fixture
        .repository
        .dump_state(&backup, &mut io::sink())
        .unwrap_err();
    assert!(!error.is::<Damaged>(), "{error}");
    assert!(
        fixture
            .repository
            .backend
            .recorded_damage()
            .unwrap()
            .is_empty()
    );
}
