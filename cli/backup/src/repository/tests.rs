//! Tests with a repository in a temporary directory.

use std::io::{self, Read};

use super::*;

/// Returns a directory with one file of one byte. Reading it fails if `data` is `None`.
fn files(inode: u64, data: Option<&'static [u8]>) -> Files {
    struct Failing;
    impl Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("changed"))
        }
    }
    let root = Entry { mode: 0o040700, ..Entry::default() };
    let file = Entry { path: b"file".to_vec(), mode: 0o100600, size: 1, inode, ..Entry::default() };
    Files {
        entries: vec![root, file],
        open: Box::new(move |_| data.map_or(Box::new(Failing), |it| Box::new(it) as Box<dyn Read + Send>)),
    }
}

fn back_up(repository: &mut Repository, files: Files) -> Option<Vec<u8>> {
    let time = Timestamp::now();
    let archived = repository.write_volume("pvc-1", "shop/data", time, files).unwrap();
    if !archived.is_complete {
        repository.delete_attempts(&[archived], &[]).unwrap();
        return None;
    }
    let volume = VolumeBackup {
        tree: archived.tree(),
        time,
        bytes: 1,
        journal_blocks: 0,
        inodes_per_group: None,
        claim: String::new(),
    };
    let manifest = Manifest { volumes: [("pvc-1".into(), volume)].into(), ..Manifest::default() };
    repository.write_backup("state".into(), manifest, time).unwrap();
    repository.reload().unwrap();
    let mut data = Vec::new();
    repository
        .dump(&repository.node(archived.snapshot.tree, "/volumes/pvc-1/file").unwrap(), &mut data)
        .unwrap();
    Some(data)
}

#[test]
fn backups_are_incremental_and_expire() {
    let directory = tempfile::tempdir().unwrap();
    let location = directory.path().to_str().unwrap().parse().unwrap();
    assert!(Repository::open(&location, "key", false).is_err());
    let mut repository = Repository::open(&location, "key", true).unwrap();

    assert_eq!(back_up(&mut repository, files(1, None)), None, "an unreadable file is noticed");
    assert_eq!(back_up(&mut repository, files(1, Some(b"a"))).unwrap(), b"a");
    assert_eq!(back_up(&mut repository, files(1, None)).unwrap(), b"a", "an unchanged file is not read");
    assert_eq!(
        back_up(&mut repository, files(2, Some(b"b"))).unwrap(),
        b"b",
        "another inode is another file"
    );

    // The second backup shares the snapshot of its volume with the first one.
    for (count, snapshots) in [(2, 4), (1, 2)] {
        assert_eq!(repository.keep_newest(count).unwrap(), 1);
        repository.reload().unwrap();
        assert_eq!(repository.snapshots.len(), snapshots);
        repository.verify().unwrap();
    }

    // A backup after the clock was set back is the newest one.
    let manifest = repository.find(None).unwrap().manifest;
    let latest = repository.write_backup("later".into(), manifest, Timestamp::UNIX_EPOCH).unwrap();
    assert_eq!(repository.keep_newest(1).unwrap(), 1);
    repository.reload().unwrap();
    assert_eq!(repository.find(None).unwrap().id, latest.id);

    let (volume, packs) =
        (repository.find(None).unwrap().manifest.volumes["pvc-1"].clone(), repository.packs().unwrap());
    repository.check_volume("pvc-1", &volume, &packs).unwrap();
    assert!(
        repository.check_volume("pvc-1", &volume, &BTreeSet::new()).is_err(),
        "a missing pack is noticed"
    );

    for subdirectory in std::fs::read_dir(directory.path().join("data")).unwrap() {
        for pack in std::fs::read_dir(subdirectory.unwrap().path()).unwrap() {
            let path = pack.unwrap().path();
            std::fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
        }
    }
    assert!(repository.verify().is_err());
}
