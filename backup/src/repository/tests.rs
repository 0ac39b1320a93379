//! Tests with a repository in a temporary directory.

mod damage;

use std::io::{self, Read};

use std::num::NonZeroUsize;

use backup_core::manifest::{ClusterId, VolumeBackup};

use super::*;

const KEY: &str = "0707070707070707070707070707070707070707070707070707070707070707";

/// Returns a directory with one file of one byte. Reading it fails if `data` is `None`.
fn files(inode: u64, data: Option<&'static [u8]>) -> Files {
    struct Failing;
    impl Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("changed"))
        }
    }
    let root = Entry {
        mode: 0o040700,
        ..Entry::default()
    };
    let file = Entry {
        path: b"file".to_vec(),
        mode: 0o100600,
        size: 1,
        inode,
        ..Entry::default()
    };
    Files {
        entries: vec![root, file],
        open: Box::new(move |_| {
            data.map_or(Box::new(Failing), |reader| {
                Box::new(reader) as Box<dyn Read + Send>
            })
        }),
    }
}

/// Creates a backup with one volume. Returns `None` if a file cannot be read.
fn write_files(repository: &mut Repository, files: Files) -> Option<Backup> {
    let time = Timestamp::now();
    let archived = repository
        .write_volume("pvc-1", "shop/data", time, files)
        .unwrap();
    if !archived.is_complete {
        repository.delete_attempts(&[archived], &[]).unwrap();
        return None;
    }
    let volume = VolumeBackup {
        tree: archived.tree(),
        time,
        bytes: 1,
        journal_blocks: 0,
        blocks_per_group: 0,
        inodes_per_group: 0,
        claim: String::new(),
    };
    let manifest = Manifest {
        cluster: cluster("a"),
        volumes: [("pvc-1".into(), volume)].into(),
        ..Manifest::default()
    };
    let backup = repository
        .write_backup("state".into(), manifest, time)
        .unwrap();
    repository.reload().unwrap();
    Some(backup)
}

/// Like [`write_files`], but returns the content of `file` in the backup.
fn back_up(repository: &mut Repository, files: Files) -> Option<Vec<u8>> {
    let backup = write_files(repository, files)?;
    let tree = backup.manifest.volumes["pvc-1"].tree.parse().unwrap();
    let mut data = Vec::new();
    repository
        .dump(
            &repository.node(tree, "/volumes/pvc-1/file").unwrap(),
            &mut data,
        )
        .unwrap();
    Some(data)
}

fn cluster(id: &str) -> ClusterId {
    ClusterId {
        id: id.to_owned(),
        origin: id.to_owned(),
    }
}

fn create() -> (tempfile::TempDir, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let target = Target::new(
        directory.path().to_str().unwrap().parse().unwrap(),
        KEY.to_owned(),
    );
    assert!(Repository::open(&target, Mode::Write, |_| {}).is_err());
    let repository = Repository::open(&target, Mode::Create, |_| {}).unwrap();
    (directory, repository)
}

/// Applies `--keep` for the cluster `a`, and returns the IDs of the backups that stay.
fn keep(repository: &mut Repository, count: usize) -> Vec<String> {
    repository
        .apply_retention(&cluster("a"), NonZeroUsize::new(count).unwrap().into())
        .unwrap();
    repository
        .catalog()
        .backups
        .into_iter()
        .map(|backup| backup.id)
        .collect()
}

fn write(repository: &mut Repository, state: Vec<u8>, manifest: Manifest) -> String {
    let id = repository
        .write_backup(state.into(), manifest, Timestamp::UNIX_EPOCH)
        .unwrap()
        .id;
    repository.reload().unwrap();
    id
}

#[test]
fn backups_are_incremental_and_expire() {
    let (_directory, mut repository) = create();
    assert_eq!(
        back_up(&mut repository, files(1, None)),
        None,
        "an unreadable file is noticed"
    );
    assert_eq!(
        back_up(&mut repository, files(1, Some(b"a"))).unwrap(),
        b"a"
    );
    assert_eq!(
        back_up(&mut repository, files(1, None)).unwrap(),
        b"a",
        "an unchanged file is not read"
    );
    assert_eq!(
        back_up(&mut repository, files(2, Some(b"b"))).unwrap(),
        b"b",
        "another inode is another file"
    );

    // The second backup shares the snapshot of its volume with the first one.
    for (count, snapshots) in [(2, 4), (1, 2)] {
        assert_eq!(keep(&mut repository, count).len(), count);
        assert_eq!(repository.snapshots.len(), snapshots);
        assert!(repository.verify().unwrap().is_empty());
    }

    // A backup after the clock was set back is the newest one.
    let manifest = repository.find(None, Wanted::default()).unwrap().manifest;
    let latest = [write(&mut repository, b"later".into(), manifest)];
    assert_eq!(keep(&mut repository, 1), latest);

    // Backups of other clusters do not expire. These two have files of the same time and size.
    let [_, foreign] = ["a", "b"].map(|id| {
        write(
            &mut repository,
            id.into(),
            Manifest {
                cluster: cluster(id),
                ..Manifest::default()
            },
        )
    });
    let empty = Manifest {
        cluster: cluster("a"),
        ..Manifest::default()
    };
    let newest = write(&mut repository, b"empty".into(), empty);
    assert_eq!(keep(&mut repository, 1), [&*latest[0], &*foreign, &*newest]);
    let ambiguous = repository
        .find(None, Wanted::default())
        .err()
        .unwrap()
        .to_string();
    assert!(
        ambiguous.contains(&format!("{foreign} of cluster b")),
        "{ambiguous}"
    );

    let refusal = repository
        .delete_backups(&latest, false)
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("the newest data of"), "{refusal}");
    repository.delete_backups(&latest, true).unwrap();
    assert_eq!(repository.snapshots.len(), 2);
}

#[test]
fn damaged_data_is_named_and_does_not_replace_intact_data() {
    let (directory, mut repository) = create();
    back_up(&mut repository, files(1, Some(b"a"))).unwrap();
    back_up(&mut repository, files(2, Some(b"b"))).unwrap();
    let newest = repository.find(None, Wanted::default()).unwrap();
    let file = repository.node(
        newest.manifest.volumes["pvc-1"].tree.parse().unwrap(),
        "/volumes/pvc-1/file",
    );
    let pack = repository
        .inner
        .get_index_entry(&file.unwrap().content.unwrap()[0])
        .unwrap()
        .pack
        .to_hex();
    let path = directory
        .path()
        .join("data")
        .join(&pack[..2])
        .join(pack.as_str());
    let damaged = |repository: &Repository| -> Vec<String> {
        repository
            .verify()
            .unwrap()
            .into_iter()
            .map(|damage| damage.backup)
            .collect()
    };

    std::fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
    assert_eq!(damaged(&repository), [&*newest.id]);
    assert_eq!(repository.verify_backup(&newest).unwrap().len(), 1);
    assert!(
        repository
            .verify_backup(&repository.catalog().backups[0])
            .unwrap()
            .is_empty()
    );

    std::fs::remove_file(&path).unwrap();
    assert_eq!(keep(&mut repository, 1).len(), 2);
    repository.delete_backups(&[newest.id], false).unwrap();
    assert!(damaged(&repository).is_empty());

    // A process whose lock was removed as stale neither deletes nor completes anything.
    std::fs::rename(
        directory.path().join("orlop"),
        directory.path().join("removed"),
    )
    .unwrap();
    let remaining = repository.find(None, Wanted::default()).unwrap();
    assert!(repository.delete_backups(&[remaining.id], true).is_err());
    assert!(
        repository
            .write_backup("state".into(), remaining.manifest, Timestamp::UNIX_EPOCH)
            .is_err()
    );
}
