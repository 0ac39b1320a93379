//! Records the host's settings before IP forwarding is enabled, and restores them when the host
//! leaves its cluster.
//!
//! The record is a file in the node's state directory. It counts only until the next boot, as the
//! settings do.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use atomic_file::{Access, Durability};
use hostnet::{IpFamily, NetError};
use serde::{Deserialize, Serialize};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// The kernel overwrites this setting of IPv4, and `forwarding` of each device, whenever IP
/// forwarding is switched.
const ACCEPT_REDIRECTS: &str = "conf/all/accept_redirects";

/// Network device from which the host did not forward packets of an IP family by itself.
pub type ClosedLink = (IpFamily, String);

/// Files of one IP family.
struct Files {
    /// Directory of the kernel's settings.
    settings: PathBuf,
    /// Setting that switches forwarding for all devices.
    switch: PathBuf,
    /// Name of the [`Record`] in the state directory.
    record: &'static str,
    /// Whether a device's own setting forwards packets while the switch is off. For IPv6, it does
    /// not.
    devices_decide: bool,
}

/// Settings of a host on which IP forwarding was off.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    boot_id: String,
    accept_redirects: bool,
    /// Setting `forwarding` of each network device, and of `default`.
    devices: BTreeMap<String, bool>,
}

/// Saves the settings if IP forwarding is off, unless they were saved since the boot. Returns the
/// network devices whose packets the host did not forward by itself. Blocks.
///
/// # Errors
/// If the settings cannot be read. If they cannot be saved, that is only logged.
pub fn record(state_dir: &Path, family: IpFamily) -> Result<BTreeSet<ClosedLink>, NetError> {
    let closed = record_in(state_dir, &Files::for_family(family));
    let closed = closed.map_err(NetError::of(format!(
        "read the settings for {family} forwarding"
    )))?;
    Ok(closed.into_iter().map(|name| (family, name)).collect())
}

/// Enables forwarding in the network namespace of the calling thread. Only [`restore`] disables it
/// again.
pub(crate) fn enable(family: IpFamily) -> io::Result<()> {
    enable_in(&Files::for_family(family))
}

fn enable_in(files: &Files) -> io::Result<()> {
    if is_on(&files.switch)? {
        return Ok(());
    }
    // A host that forwards IPv6 ignores router advertisements, and loses its default route, unless
    // `accept_ra` is 2.
    for (device, _) in devices(&files.settings)?
        .iter()
        .filter(|(name, forwards)| !**forwards && *name != "default")
    {
        let setting = files.settings.join("conf").join(device).join("accept_ra");
        if fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "1") {
            fs::write(setting, "2")?;
        }
    }
    set(&files.switch, true)
}

/// Restores the saved settings, unless network devices were added since: programs such as Docker or
/// a VPN may then rely on IP forwarding. Returns these devices. Blocks.
///
/// # Errors
/// If a setting cannot be read or written.
pub fn restore(state_dir: &Path) -> Result<Vec<String>, NetError> {
    let mut added = BTreeSet::new();
    for family in IpFamily::ALL {
        added.extend(
            restore_in(state_dir, &Files::for_family(family))
                .map_err(NetError::of("disable IP forwarding again"))?,
        );
    }
    Ok(added.into_iter().collect())
}

fn record_in(state_dir: &Path, files: &Files) -> io::Result<BTreeSet<String>> {
    let settings = &files.settings;
    let path = state_dir.join(files.record);
    let record = match Record::load(&path)? {
        Some(record) => record,
        None if is_on(&files.switch)? => return Ok(BTreeSet::new()),
        None => {
            let record = Record {
                boot_id: fs::read_to_string(BOOT_ID)?,
                accept_redirects: is_on(&settings.join(ACCEPT_REDIRECTS))?,
                devices: devices(settings)?,
            };
            let bytes = serde_json::to_vec(&record)?;
            if let Err(error) =
                atomic_file::write(&path, &bytes, Access::Umask, Durability::Unsynced)
            {
                tracing::warn!(%error, "cannot save that IP forwarding was off; `orlop reset` will leave it on");
            }
            record
        }
    };
    let is_open = |forwards: bool| forwards && files.devices_decide;
    let closed = record
        .devices
        .into_iter()
        .filter(|(name, forwards)| !is_open(*forwards) && name != "default");
    Ok(closed.map(|(name, _)| name).collect())
}

fn restore_in(state_dir: &Path, files: &Files) -> io::Result<Vec<String>> {
    let settings = &files.settings;
    let path = state_dir.join(files.record);
    let Some(record) = Record::load(&path)? else {
        return Ok(Vec::new());
    };
    let current = devices(settings)?;
    let added: Vec<String> = current
        .keys()
        .filter(|name| !record.devices.contains_key(*name))
        .cloned()
        .collect();
    if added.is_empty() {
        set(&files.switch, false)?;
        set(&settings.join(ACCEPT_REDIRECTS), record.accept_redirects)?;
        // `default` comes first, because the kernel copies it to devices.
        let (default, others): (Vec<_>, Vec<_>) = record
            .devices
            .iter()
            .partition(|(name, _)| *name == "default");
        for (name, forwards) in default
            .into_iter()
            .chain(others)
            .filter(|(name, _)| current.contains_key(*name))
        {
            set(
                &settings.join("conf").join(name).join("forwarding"),
                *forwards,
            )?;
        }
    }
    fs::remove_file(path)?;
    Ok(added)
}

/// Returns the setting `forwarding` of `default`, and of the devices that are not Orlop's.
fn devices(settings: &Path) -> io::Result<BTreeMap<String, bool>> {
    let entries = fs::read_dir(settings.join("conf"))?.flatten();
    // A device can be removed at any time.
    let all = entries.filter_map(|entry| {
        Some((
            entry.file_name().into_string().ok()?,
            is_on(&entry.path().join("forwarding")).ok()?,
        ))
    });
    Ok(all
        .filter(|(name, _)| name != "all" && !crate::is_own_link(name))
        .collect())
}

fn is_on(setting: &Path) -> io::Result<bool> {
    Ok(fs::read_to_string(setting)?.trim() != "0")
}

/// Writes only a value that differs, because the file can be read-only.
fn set(setting: &Path, value: bool) -> io::Result<()> {
    if is_on(setting)? == value {
        Ok(())
    } else {
        fs::write(setting, if value { "1" } else { "0" })
    }
}

// === impl Files ===

impl Files {
    fn for_family(family: IpFamily) -> Files {
        let (settings, switch, record) = match family {
            IpFamily::V4 => (
                Path::new("/proc/sys/net/ipv4"),
                "ip_forward",
                "host-forwarding.json",
            ),
            IpFamily::V6 => (
                Path::new("/proc/sys/net/ipv6"),
                "conf/all/forwarding",
                "host-forwarding-ipv6.json",
            ),
        };
        Files {
            settings: settings.to_owned(),
            switch: settings.join(switch),
            record,
            devices_decide: family == IpFamily::V4,
        }
    }
}

// === impl Record ===

impl Record {
    /// Reads the record of this boot. A file that cannot be parsed was cut off by a power loss, so
    /// it is of another.
    fn load(path: &Path) -> io::Result<Option<Record>> {
        let Some(bytes) = atomic_file::if_exists(fs::read(path))? else {
            return Ok(None);
        };
        let boot_id = fs::read_to_string(BOOT_ID)?;
        match serde_json::from_slice::<Record>(&bytes) {
            Ok(record) if record.boot_id == boot_id => Ok(Some(record)),
            Ok(_) => Ok(None),
            Err(error) => {
                tracing::debug!(%error, "invalid forwarding record; assuming an earlier boot");
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 4] = [
        "ip_forward",
        ACCEPT_REDIRECTS,
        "conf/eth0/forwarding",
        "conf/eth1/forwarding",
    ];

    fn write(dir: &Path, name: &str, value: u8) {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), value.to_string()).unwrap();
    }

    fn files(dir: &Path) -> Files {
        Files {
            settings: dir.to_owned(),
            switch: dir.join("ip_forward"),
            record: "record",
            devices_decide: true,
        }
    }

    #[test]
    fn devices_that_accept_router_advertisements_go_on_doing_so() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write(dir, "ip_forward", 0);
        let devices = [("eth0", 1, "2"), ("eth1", 0, "0"), ("default", 1, "1")];
        for (name, before, _) in devices {
            write(dir, &format!("conf/{name}/forwarding"), 0);
            write(dir, &format!("conf/{name}/accept_ra"), before);
        }
        enable_in(&files(dir)).unwrap();
        for (name, _, after) in devices {
            assert_eq!(
                fs::read_to_string(dir.join(format!("conf/{name}/accept_ra"))).unwrap(),
                after,
                "{name}"
            );
        }
    }

    /// Starts an agent twice on a host with the settings `before`, adds `device`, and resets the
    /// host.
    #[track_caller]
    fn check(before: [u8; 4], device: &str, closed: &[&str], after: [u8; 4]) {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        NAMES
            .iter()
            .zip(before)
            .for_each(|(name, value)| write(dir, name, value));
        for _ in 0..2 {
            assert_eq!(Vec::from_iter(record_in(dir, &files(dir)).unwrap()), closed);
            NAMES
                .iter()
                .zip([1, 0, 1, 1])
                .for_each(|(name, value)| write(dir, name, value));
        }
        write(dir, &format!("conf/{device}/forwarding"), 1);
        restore_in(dir, &files(dir)).unwrap();
        assert_eq!(
            NAMES.map(|name| u8::from(is_on(&dir.join(name)).unwrap())),
            after
        );
    }

    #[test]
    fn reset_disables_forwarding_only_if_it_was_off_and_nothing_else_may_need_it() {
        check([0, 1, 0, 1], "orlop-probe", &["eth0"], [0, 1, 0, 1]);
        check([0, 1, 0, 0], "docker0", &["eth0", "eth1"], [1, 0, 1, 1]);
        check([1, 0, 1, 1], "orlop-probe", &[], [1, 0, 1, 1]);
    }
}
