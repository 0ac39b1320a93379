//! Damages one of the two copies of a volume, and expects the other copy to survive.

use super::*;
use crate::loop_volume::{extents, replaced};

/// Size in MiB of a volume that is thin.
const THIN_MIB: u64 = 80;

/// Flips a bit behind the back of the loop device.
fn flip(path: &Path, offset: u64) {
    let file = create(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    file.sync_all().unwrap();
}

/// Returns the numbers of blocks: repaired in the primary, repaired in the replica, still damaged
/// in the primary, and unattributed.
fn full_check(primary: &Node, replica: &Node) -> [u64; 4] {
    let mut check = Check::default();
    for _ in 0..1000 {
        let step = std::thread::scope(|scope| {
            let (mut ours, mut theirs) = UnixStream::pair().unwrap();
            scope.spawn(move || serve(&mut theirs, replica));
            check.step(&primary.sources[0], "peer", &mut ours, &Freezer::default())
        });
        match step.unwrap() {
            CheckStep::Advanced { .. } => {}
            CheckStep::NeedsCut => {
                primary.cut(replica).unwrap();
            }
            CheckStep::Unsupported => break,
            CheckStep::Finished => {
                let report = check.report();
                let bytes = [
                    report.repaired_primary_bytes,
                    report.repaired_replica_bytes,
                    report.damaged_primary_bytes,
                    report.unattributed_bytes,
                ];
                return bytes.map(|bytes| bytes / BLOCK);
            }
        }
    }
    panic!("the check does not finish: {check:?}");
}

fn refusal(primary: &Node, replica: &Node) -> Refusal {
    let before = fs::read(replica.image(0)).unwrap();
    let error = primary.cut(replica).unwrap_err();
    assert!(fs::read(replica.image(0)).unwrap() == before);
    Refusal::of(&error)
        .unwrap_or_else(|| panic!("{error}"))
        .clone()
}

/// Replicates a file. Returns the nodes, the offset of the file in the volume, and its content.
fn pair_with_file(mib: u64) -> ([Node; 2], u64, Vec<u8>) {
    let [a, b] = Node::pair(Content::Ext4, 1, mib);
    let offset = extents::physical(&a.write(0, MIB), 0).unwrap()[0].start;
    a.cut(&b).unwrap();
    let content = read_file(&a);
    ([a, b], offset, content)
}

fn read_file(node: &Node) -> Vec<u8> {
    fs::read(node.mount_point(0).join("data")).unwrap()
}

/// Replicates a block volume of 1 MiB that is full of data.
fn block_pair() -> [Node; 2] {
    let [a, b] = Node::pair(Content::Block, 1, 1);
    a.write(0, MIB);
    a.cut(&b).unwrap();
    [a, b]
}

fn read_state(node: &Node, number: u64) -> io::Result<Vec<u8>> {
    export_state(node.dir.path(), &node.ids[0], number, &|_| Ok(()))?;
    let kept = list(node.dir.path())?.remove(0);
    let content = fs::read(kept.path())?;
    kept.delete()?;
    Ok(content)
}

/// Saves the state of the source as if an earlier boot had done it.
fn shut_down(node: &Node) {
    let source = &node.sources[0];
    source.save().unwrap();
    let mut saved: serde_json::Value = source.files.read("source").unwrap().unwrap();
    saved["boot_id"] = "earlier".into();
    source.files.write("source", &saved).unwrap();
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn check_repairs_both_copies_and_the_page_cache() {
    let ([a, b], offset, content) = pair_with_file(THIN_MIB);
    assert_eq!(full_check(&a, &b), [0; 4]);

    flip(a.volume(0).path(), offset);
    flip(b.image(0), offset + BLOCK);
    flip(b.image(0), offset + 2 * BLOCK);
    let hole = offset + 3 * BLOCK..offset + 4 * BLOCK;
    extents::punch(&a.volume(0).open().unwrap(), &[hole]).unwrap();
    a.release(0);
    a.mount(0);
    assert!(read_file(&a) != content);
    a.cut(&b).unwrap();

    assert_eq!(full_check(&a, &b), [2, 2, 0, 0]);
    assert!(read_file(&a) == content && a.has_base());
    assert_eq!(full_check(&a, &b), [0; 4]);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn writes_and_the_balloon_are_no_damage() {
    let ([a, b], _, _) = pair_with_file(THIN_MIB);
    let file = a.write(0, BLOCK);
    rustix::fs::syncfs(&file).unwrap();
    let balloon = a.volume(0).balloon().unwrap().unwrap();
    balloon.inflate(THIN_MIB * MIB).unwrap();
    balloon.deflate(16 * MIB).unwrap();

    std::thread::scope(|scope| {
        let checks = scope.spawn(|| [(); 5].map(|()| full_check(&a, &b)));
        for number in (0u64..).take_while(|_| !checks.is_finished()) {
            file.write_all_at(&number.to_le_bytes(), number % 2048 * BLOCK)
                .unwrap();
            file.sync_data().unwrap();
        }
        assert_eq!(checks.join().unwrap(), [[0; 4]; 5]);
    });
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn block_volume_is_repaired_once_it_is_detached() {
    let [a, b] = block_pair();
    flip(a.volume(0).path(), BLOCK);
    a.write(0, BLOCK);
    a.cut(&b).unwrap();
    assert_eq!(full_check(&a, &b), [0, 0, 1, 0]);

    a.release(0);
    assert_eq!(full_check(&a, &b), [1, 0, 0, 0]);
    assert!(a.has_base() && a.is_equal(&b));
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn without_checksums_the_user_decides_and_a_check_stores_them() {
    let [a, b] = block_pair();
    fs::remove_file(b.image(0).with_extension("checksums")).unwrap();
    flip(b.image(0), 0);
    assert_eq!(full_check(&a, &b), [0, 0, 0, 1]);

    flip(b.image(0), BLOCK);
    assert_eq!(full_check(&a, &b), [0, 1, 0, 1]);
    a.sources[0].accept();
    assert_eq!(full_check(&a, &b), [0, 1, 0, 0]);
    assert!(a.is_equal(&b));
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn damage_during_a_clean_reboot_is_repaired() {
    let ([mut a, b], offset, content) = pair_with_file(16);
    a.release(0);
    shut_down(&a);
    flip(a.volume(0).path(), offset);
    a.restart();
    a.mount(0);
    assert!(a.has_base() && a.sources[0].take_check_request());
    assert_eq!(full_check(&a, &b), [1, 0, 0, 0]);
    assert!(read_file(&a) == content);

    // Writes after the state was saved must not count as damage.
    a.release(0);
    shut_down(&a);
    a.mount(0);
    a.release(0);
    a.restart();
    assert!(!a.has_base());
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn unmountable_or_truncated_primary_is_not_copied() {
    let ([mut a, b], _, _) = pair_with_file(16);
    a.release(0);
    let file = a.volume(0).open().unwrap();
    file.write_all_at(&checksums::ZERO_BLOCK, BLOCK).unwrap();
    a.restart();
    a.sources[0].accept();
    assert!(matches!(refusal(&a, &b), Refusal::Unmountable(_)));

    file.set_len(8 * MIB).unwrap();
    a.volume(0).extend(16 * MIB).unwrap_err();
    assert_eq!(refusal(&a, &b), Refusal::Truncated);

    let [a, b] = block_pair();
    a.volume(0).open().unwrap().set_len(MIB / 2).unwrap();
    assert_eq!(refusal(&a, &b), Refusal::Truncated);
    a.release(0);
    assert_eq!(refusal(&a, &b), Refusal::Shrunk);

    let before = fs::read(b.image(0)).unwrap();
    a.sources[0].accept();
    a.cut(&b).unwrap();
    let number = b.replicas[0].earlier_states()[0].number;
    assert!(a.is_equal(&b) && read_state(&b, number).unwrap() == before);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn recorded_error_outlasts_a_restart() {
    let [mut a, b] = Node::pair(Content::Ext4, 1, 16);
    let device = a.volume(0).attach().unwrap();
    fs::write(device.ext4_setting("trigger_fs_error"), "test").unwrap();
    drop(device);
    a.release(0);
    a.restart();
    assert_eq!(refusal(&a, &b), Refusal::RecordedErrors);

    a.sources[0].accept();
    a.cut(&b).unwrap();
    a.restart();
    a.cut(&b).unwrap();
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn earlier_states_survive_cuts_and_crashes_of_both_nodes() {
    let [mut a, mut b] = block_pair();
    let mut contents = Vec::new();
    for round in 0..4 {
        contents.push(fs::read(b.image(0)).unwrap());
        flip(a.volume(0).path(), MIB - 1 - u64::from(round) * BLOCK);
        a.restart();

        // The replica crashes at another step in each round: in the resynchronization, and later.
        for _ in 0..2 {
            a.write(0, (1 + random().unwrap() % 200) * BLOCK);
            b.steps = round;
            assert_eq!(a.cut(&b).is_ok(), round == 3);
            b.steps = u32::MAX;
            b.restart();
            a.cut(&b).unwrap();
        }
        assert_eq!(full_check(&a, &b), [0; 4]);
    }

    contents.remove(1);
    let states = b.replicas[0].earlier_states();
    assert_eq!(states.len(), contents.len());
    for (state, content) in states.iter().zip(&contents) {
        assert!(read_state(&b, state.number).unwrap() == *content);
    }

    let number = states[2].number;
    flip(
        &b.image(0).with_extension(format!("undo-{number}-blocks")),
        0,
    );
    assert!(read_state(&b, number).is_err() && list(b.dir.path()).unwrap().is_empty());
    b.replicas[0].set_aside_states(&|_| Ok(()), Duration::MAX);
    assert!(fs::read(&replaced::list(b.dir.path()).unwrap()[0].path).unwrap() == contents[0]);

    b.replicas[0]
        .lock_for(u64::MAX)
        .unwrap()
        .expire_logs(states[1].expires)
        .unwrap();
    assert_eq!(b.replicas[0].earlier_states(), states[2..]);
    b.replicas[0].delete().unwrap();
    // A crash can leave the empty file of a commit, which belongs to no volume.
    for entry in fs::read_dir(b.image(0).parent().unwrap()).unwrap() {
        assert_eq!(entry.unwrap().path().extension().unwrap(), "committed");
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn earlier_state_of_a_thin_volume_mounts() {
    let ([mut a, b], offset, content) = pair_with_file(THIN_MIB);
    flip(a.volume(0).path(), offset);
    a.restart();
    a.cut(&b).unwrap();
    assert!(a.sources[0].take_resynchronized_bytes().is_some());

    let number = b.replicas[0].earlier_states()[0].number;
    export_state(b.dir.path(), &b.ids[0], number, &|_| Ok(())).unwrap();
    list(b.dir.path()).unwrap()[0].rename(b.volume(0)).unwrap();
    b.mount(0);
    assert!(read_file(&b) == content);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn bound_stops_only_an_unexplained_resynchronization() {
    let [mut a, mut b] = block_pair();
    b.undo_limit = MIB / 4;
    a.write(0, BLOCK);
    a.restart();
    a.cut(&b).unwrap();
    assert_eq!(b.replicas[0].earlier_states().len(), 1);
    a.write(0, MIB);
    a.cut(&b).unwrap();
    assert!(b.replicas[0].earlier_states().is_empty());

    a.write(0, MIB);
    a.restart();
    for _ in 0..2 {
        assert_eq!(refusal(&a, &b), Refusal::TooManyDifferences);
    }
    a.sources[0].accept();
    assert!(a.cut(&b).is_ok() && a.is_equal(&b));

    // A restore needs no consent.
    a.release(0);
    a.volume(0).set_aside(a.volume(0)).unwrap();
    a.volume(0).create(MIB, &IDENTITY).unwrap();
    a.restart();
    assert!(a.cut(&b).is_ok() && a.is_equal(&b));
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn replica_answers_from_its_file() {
    let [a, mut b] = block_pair();
    for (damage, restarts) in [
        (ReplicaDamage::Deleted, false),
        (ReplicaDamage::Deleted, true),
        (ReplicaDamage::Resized, false),
        (ReplicaDamage::Resized, true),
        (ReplicaDamage::Replaced, false),
    ] {
        let file = create(b.image(0)).unwrap();
        file.set_len(BLOCK).unwrap();
        if damage != ReplicaDamage::Resized {
            fs::remove_file(b.image(0)).unwrap();
        }
        if damage == ReplicaDamage::Replaced {
            create(b.image(0)).unwrap().set_len(MIB).unwrap();
        }
        if restarts {
            b.restart();
        }

        assert_ne!(b.replicas[0].status().unwrap().state, State::Complete);
        assert_eq!(b.replicas[0].take_damage(), Some(damage));
        b.replicas[0].promote(&b.sources[0]).unwrap_err();
        assert!(a.cut(&b).is_ok() && a.is_equal(&b));
        assert_eq!(b.replicas[0].take_damage(), None);
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn promoted_damage_is_reported_and_repaired_from_the_previous_primary() {
    let ([a, mut b], offset, content) = pair_with_file(THIN_MIB);
    a.release(0);
    a.cut(&b).unwrap();
    flip(b.image(0), offset);
    a.replicas[0].demote(&a.sources[0]).unwrap();
    flip(a.image(0), offset + BLOCK);
    b.replicas[0].promote(&b.sources[0]).unwrap();
    b.mount(0);
    fs::write(b.mount_point(0).join("other"), "x").unwrap();
    b.cut(&a).unwrap();
    assert!(
        [&a, &b]
            .iter()
            .all(|node| node.replicas[0].take_damage().is_none())
    );

    while b.sources[0].check_promoted().unwrap().is_some() {}
    b.sources[0].save().unwrap();
    b.restart();
    assert_eq!(b.sources[0].inherited_damage_bytes(), BLOCK);
    assert!(!b.sources[0].take_abandoned_check());

    assert_eq!(full_check(&b, &a), [1, 1, 0, 0]);
    assert_eq!(b.sources[0].inherited_damage_bytes(), 0);
    assert!(read_file(&b) == content);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn crash_before_a_promoted_replica_is_verified_is_reported_once() {
    let [_primary, mut b] = block_pair();
    b.replicas[0].promote(&b.sources[0]).unwrap();
    for is_reported in [false, true, false] {
        assert_eq!(b.sources[0].take_abandoned_check(), is_reported);
        b.restart();
    }
}

#[test]
fn messages_of_the_previous_release_are_understood() {
    let commit = r#"{"Commit":{"cuts":[],"age":{"secs":0,"nanos":0}}}"#;
    serde_json::from_str::<protocol::Request>(commit).unwrap();
    let failed = r#"{"Failed":{"is_full":true,"message":""}}"#;
    serde_json::from_str::<protocol::Response>(failed).unwrap();
    let state: protocol::ReplicaState =
        serde_json::from_str(r#"{"cut":null,"staging":1}"#).unwrap();
    assert!(!state.can_check);
}
