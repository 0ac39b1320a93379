use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Instant;

use super::*;
use crate::ext4::Identity;
use crate::loop_volume::{Content, LoopVolume};

const KEY: u128 = 0x0123_4567_89ab_cdef_0011_2233_4455_6677;
const NETWORK: &str = "
    ip netns add nfs-server; ip netns add nfs-client
    ip -n nfs-server link add eth0 type veth peer name eth0 netns nfs-client
    ip -n nfs-server address add 192.0.2.1/24 dev eth0; ip -n nfs-client address add 192.0.2.2/24 dev eth0
    for it in nfs-server nfs-client; do ip -n $it link set lo up; ip -n $it link set eth0 up; done";

fn shell(script: &str) {
    assert!(
        Command::new("sh")
            .args(["-ec", script])
            .status()
            .unwrap()
            .success(),
        "{script}"
    );
}

#[test]
fn file_handles_of_a_whole_file_system_and_of_a_subdirectory_are_registered() {
    let entries = export_entries(Path::new("/r"), Path::new("/r/e"), 0x0102, KEY);
    let handles = entries
        .into_iter()
        .filter(|(cache, _)| *cache == "nfsd.fh")
        .map(|(_, entry)| entry);

    let inode = if cfg!(target_endian = "little") {
        "0201000000000000"
    } else {
        "0000000000000102"
    };
    let expected = [
        format!(r"orlop 1 \x00000000 {NEVER} \x2f72"),
        format!(r"orlop 6 \x0123456789abcdef0011223344556677 {NEVER} \x2f722f65"),
        format!(r"orlop 7 \x{inode}0123456789abcdef0011223344556677 {NEVER} \x2f722f65"),
    ];
    assert_eq!(Vec::from_iter(handles), expected);
}

#[test]
#[ignore = "long tier: cargo xtask nightly --only vm"]
#[allow(clippy::too_many_lines, reason = "the steps of one scenario")]
fn export_is_for_clients_with_its_key_and_a_dead_server_hangs_nothing() {
    assert!(is_supported(Role::Server).unwrap() && is_supported(Role::Client).unwrap());
    shell(NETWORK);
    let server = Host {
        netns: Some(Path::new("/run/netns/nfs-server")),
        name: "volume",
    };
    let client = Host {
        netns: Some(Path::new("/run/netns/nfs-client")),
        name: "node",
    };
    let [address, allowed, other] = [1, 2, 3].map(|host| IpAddr::from([192, 0, 2, host]));

    let folder = tempfile::tempdir().unwrap();
    let [dir, source, target] =
        ["server dir", "source", "target"].map(|name| folder.path().join(name));
    [&source, &target]
        .into_iter()
        .for_each(|path| fs::create_dir(path).unwrap());
    let volume = LoopVolume::new(folder.path(), "v", Content::Ext4).unwrap();
    volume
        .create_thin(
            64 << 20,
            &Identity {
                uuid: [1; 16],
                hash_seed: [2; 16],
                created: 0,
            },
        )
        .unwrap();
    volume.mount(&source, MsFlags::empty(), "").unwrap();
    let serve_to = |address| serve(server, &dir, &source, KEY, &[address].into()).unwrap();
    let started = Instant::now();
    let step = |name: &str| eprintln!("{:?}: {name}", started.elapsed());

    step("files can be created at once, by root");
    serve_to(allowed);
    mount(client, address, KEY, &target, MsFlags::empty()).unwrap();
    let mut file = File::create(target.join("file")).unwrap();
    file.write_all(b"one")
        .and_then(|()| file.sync_all())
        .unwrap();
    std::os::unix::fs::chown(target.join("file"), Some(7), Some(8)).unwrap();
    assert_eq!(
        fs::metadata(source.join("file"))
            .map(|metadata| (metadata.uid(), metadata.gid()))
            .unwrap(),
        (7, 8)
    );
    assert!(started.elapsed() < Duration::from_secs(60));

    step("a read-only mount shares the superblock and its locks");
    assert_eq!(source_address(client, address).unwrap(), allowed);
    let reader = folder.path().join("reader");
    fs::create_dir(&reader).unwrap();
    assert_eq!(superblock(&reader).unwrap(), None);
    mount(client, address, KEY, &reader, MsFlags::empty()).unwrap();
    make_read_only(&reader, MsFlags::empty()).unwrap();
    assert_eq!(superblock(&reader).unwrap(), superblock(&target).unwrap());
    assert_eq!(
        File::create(reader.join("other")).unwrap_err().kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    file.lock().unwrap();
    assert!(
        File::open(reader.join("file"))
            .unwrap()
            .try_lock_shared()
            .is_err()
    );
    file.unlock().unwrap();
    mounts::unmount(&reader).unwrap();

    step("the key can be neither left out nor listed");
    serve_to(allowed);
    let root = folder.path().join("root");
    fs::create_dir(&root).unwrap();
    let options = Some("vers=4.2,addr=192.0.2.1");
    let mount_root = || {
        Ok(nix::mount::mount(
            Some("192.0.2.1:/"),
            &root,
            Some("nfs4"),
            MsFlags::empty(),
            options,
        )?)
    };
    let listed = client
        .run(mount_root)
        .and_then(|()| fs::read_dir(&root)?.next().transpose());
    assert_eq!(listed.unwrap_err().kind(), ErrorKind::PermissionDenied);
    mounts::unmount(&root).unwrap();
    assert!(mount(client, address, KEY + 1, &root, MsFlags::empty()).is_err());

    step("a stopped server releases the volume, and an open file outlasts it");
    stop(&dir).unwrap();
    volume.release(Some(&source)).unwrap();
    assert!(!volume.is_attached().unwrap());
    volume.mount(&source, MsFlags::empty(), "").unwrap();
    serve_to(allowed);
    file.write_all(b" two")
        .and_then(|()| file.sync_all())
        .unwrap();
    assert_eq!(fs::read_to_string(source.join("file")).unwrap(), "one two");

    step("a client that was removed is refused on its open connection");
    serve_to(other);
    assert_eq!(
        fs::create_dir(target.join("dir")).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    serve_to(allowed);
    file.write_all(b" three").unwrap();

    step("unwritten data does not keep the mount of a dead server");
    shell("ip -n nfs-server address flush dev eth0");
    std::thread::scope(|scope| {
        let unmounting = scope.spawn(|| {
            drop(file);
            unmount(&target)
        });
        while !unmounting.is_finished() {
            std::thread::sleep(Duration::from_millis(200));
            abort(&target).unwrap();
        }
        unmounting.join().unwrap().unwrap();
    });
    assert!(!is_mount_point(&target).unwrap());

    step("done");
    stop(&dir).unwrap();
    volume.release(Some(&source)).unwrap();
    shell("ip netns delete nfs-server; ip netns delete nfs-client");
}
