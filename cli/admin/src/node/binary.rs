//! Executable that is installed on a host.

use std::path::Path;

use kubectl::error::{Error, Result, message};
use sha2::{Digest as _, Sha256};

/// Content of an executable for Linux.
pub struct Binary {
    /// Its bytes.
    pub content: Vec<u8>,
    /// Its SHA-256, in hexadecimal.
    pub digest: String,
}

/// Returns the `uname -m` of the hosts that can run an ELF file.
fn machine_of(content: &[u8]) -> Option<&'static str> {
    match (content.get(..6)?, content.get(18..20)?) {
        (b"\x7fELF\x02\x01", [62, 0]) => Some("x86_64"),
        (b"\x7fELF\x02\x01", [183, 0]) => Some("aarch64"),
        _ => None,
    }
}

// === impl Binary ===

impl Binary {
    /// Reads `path`, or else the running executable. Fails unless it is for Linux on `machine`.
    pub fn read(path: Option<&Path>, machine: &str) -> Result<Binary> {
        let path = path.map_or_else(std::env::current_exe, |path| Ok(path.to_owned()))?;
        let content = std::fs::read(&path)
            .map_err(|error| Error::Message(format!("cannot read {}: {error}", path.display())))?;
        if machine_of(&content) != Some(machine) {
            return message(format!(
                "{} is not an executable for Linux on {machine}; unpack the release for the host, and name its `orlop` with --binary",
                path.display()
            ));
        }
        Ok(Binary { digest: hex::encode(Sha256::digest(&content)), content })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_comes_from_the_elf_header() {
        let elf = |machine: u8| [b"\x7fELF\x02\x01".as_slice(), &[0; 12], &[machine, 0]].concat();
        assert_eq!(machine_of(&elf(62)), Some("x86_64"));
        assert_eq!(machine_of(&elf(183)), Some("aarch64"));
        assert_eq!(machine_of(&elf(40)), None);
        assert_eq!(machine_of(b"\xcf\xfa\xed\xfe and more of a Mach-O file"), None);
        assert_eq!(machine_of(b""), None);
    }
}
