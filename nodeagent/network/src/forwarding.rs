//! Records the host's settings before IP forwarding is enabled, and restores them when the host leaves its cluster.
//!
//! The record is a file in the node's state directory. It counts only until the next boot, as the settings do.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use hostfile::{Access, Durability};
use hostnet::NetError;
use serde::{Deserialize, Serialize};

const FILE: &str = "host-forwarding.json";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const SETTINGS: &str = "/proc/sys/net/ipv4";
const IP_FORWARD: &str = "ip_forward";
/// The kernel overwrites this setting, and `forwarding` of each device, whenever [`IP_FORWARD`] changes.
const ACCEPT_REDIRECTS: &str = "conf/all/accept_redirects";

/// Settings of a host on which IP forwarding was off.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    boot_id: String,
    accept_redirects: bool,
    /// Setting `forwarding` of each network device, and of `default`.
    devices: BTreeMap<String, bool>,
}

/// Saves the settings if IP forwarding is off, unless they were saved since the boot. Returns the network devices
/// whose packets the host did not forward by itself. Blocks.
///
/// # Errors
/// If the settings cannot be read. If they cannot be saved, that is only logged.
pub fn record(state_dir: &Path) -> Result<BTreeSet<String>, NetError> {
    record_in(state_dir, Path::new(SETTINGS)).map_err(NetError::of("read the settings for IP forwarding"))
}

/// Restores the saved settings, unless network devices were added since: programs such as Docker or a VPN may then
/// rely on IP forwarding. Returns these devices. Blocks.
///
/// # Errors
/// If a setting cannot be read or written.
pub fn restore(state_dir: &Path) -> Result<Vec<String>, NetError> {
    restore_in(state_dir, Path::new(SETTINGS)).map_err(NetError::of("disable IP forwarding again"))
}

fn record_in(state_dir: &Path, settings: &Path) -> io::Result<BTreeSet<String>> {
    let record = match Record::load(state_dir)? {
        Some(record) => record,
        None if is_on(&settings.join(IP_FORWARD))? => return Ok(BTreeSet::new()),
        None => {
            let record = Record {
                boot_id: fs::read_to_string(BOOT_ID)?,
                accept_redirects: is_on(&settings.join(ACCEPT_REDIRECTS))?,
                devices: devices(settings)?,
            };
            let bytes = serde_json::to_vec(&record)?;
            if let Err(error) =
                hostfile::write(&state_dir.join(FILE), &bytes, Access::Umask, Durability::Unsynced)
            {
                tracing::warn!(%error, "cannot save that IP forwarding was off; `orlop reset` will leave it on");
            }
            record
        }
    };
    let closed = record.devices.into_iter().filter(|(name, forwards)| !forwards && name != "default");
    Ok(closed.map(|(name, _)| name).collect())
}

fn restore_in(state_dir: &Path, settings: &Path) -> io::Result<Vec<String>> {
    let Some(record) = Record::load(state_dir)? else { return Ok(Vec::new()) };
    let current = devices(settings)?;
    let added: Vec<String> =
        current.keys().filter(|name| !record.devices.contains_key(*name)).cloned().collect();
    if added.is_empty() {
        set(&settings.join(IP_FORWARD), false)?;
        set(&settings.join(ACCEPT_REDIRECTS), record.accept_redirects)?;
        // `default` comes first, because the kernel copies it to devices.
        let (default, others): (Vec<_>, Vec<_>) =
            record.devices.iter().partition(|(name, _)| *name == "default");
        for (name, forwards) in
            default.into_iter().chain(others).filter(|(name, _)| current.contains_key(*name))
        {
            set(&settings.join("conf").join(name).join("forwarding"), *forwards)?;
        }
    }
    fs::remove_file(state_dir.join(FILE))?;
    Ok(added)
}

/// Returns the setting `forwarding` of `default`, and of the devices that are not Orlop's.
fn devices(settings: &Path) -> io::Result<BTreeMap<String, bool>> {
    let entries = fs::read_dir(settings.join("conf"))?.flatten();
    // A device can be removed at any time.
    let all = entries.filter_map(|entry| {
        Some((entry.file_name().into_string().ok()?, is_on(&entry.path().join("forwarding")).ok()?))
    });
    Ok(all.filter(|(name, _)| name != "all" && !crate::is_own_link(name)).collect())
}

fn is_on(setting: &Path) -> io::Result<bool> {
    Ok(fs::read_to_string(setting)?.trim() != "0")
}

/// Writes only a value that differs, because the file can be read-only.
fn set(setting: &Path, value: bool) -> io::Result<()> {
    if is_on(setting)? == value { Ok(()) } else { fs::write(setting, if value { "1" } else { "0" }) }
}

// === impl Record ===

impl Record {
    /// Reads the record of this boot. A file that cannot be parsed was cut off by a power loss, so it is of another.
    fn load(state_dir: &Path) -> io::Result<Option<Record>> {
        let bytes = match fs::read(state_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let boot_id = fs::read_to_string(BOOT_ID)?;
        Ok(serde_json::from_slice::<Record>(&bytes).ok().filter(|record| record.boot_id == boot_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 4] = [IP_FORWARD, ACCEPT_REDIRECTS, "conf/eth0/forwarding", "conf/eth1/forwarding"];

    fn write(dir: &Path, name: &str, value: u8) {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), value.to_string()).unwrap();
    }

    /// Starts an agent twice on a host with the settings `before`, adds `device`, and resets the host.
    #[track_caller]
    fn check(before: [u8; 4], device: &str, closed: &[&str], after: [u8; 4]) {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        NAMES.iter().zip(before).for_each(|(name, value)| write(dir, name, value));
        for _ in 0..2 {
            assert_eq!(Vec::from_iter(record_in(dir, dir).unwrap()), closed);
            NAMES.iter().zip([1, 0, 1, 1]).for_each(|(name, value)| write(dir, name, value));
        }
        write(dir, &format!("conf/{device}/forwarding"), 1);
        restore_in(dir, dir).unwrap();
        assert_eq!(NAMES.map(|name| u8::from(is_on(&dir.join(name)).unwrap())), after);
    }

    #[test]
    fn reset_disables_forwarding_only_if_it_was_off_and_nothing_else_may_need_it() {
        check([0, 1, 0, 1], "orlop-probe", &["eth0"], [0, 1, 0, 1]);
        check([0, 1, 0, 0], "docker0", &["eth0", "eth1"], [1, 0, 1, 1]);
        check([1, 0, 1, 1], "orlop-probe", &[], [1, 0, 1, 1]);
    }
}
