//! Reads with `readelf` which libraries an executable needs.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

/// Requirements of a dynamically linked executable.
#[derive(Debug, PartialEq, Eq)]
pub struct Elf {
    /// Path of the dynamic loader, for example `/lib64/ld-linux-x86-64.so.2`.
    pub interpreter: String,
    /// File names of the shared libraries, for example `libc.so.6`.
    pub libraries: Vec<String>,
    /// Lowest version of glibc, as major and minor number.
    pub glibc: (u32, u32),
}

// === impl Elf ===

impl Elf {
    /// Reads the requirements of an executable of any architecture.
    pub fn read(path: &Path) -> Result<Self> {
        let mut command = Command::new("readelf");
        command.env("LC_ALL", "C");
        command
            .args(["--wide", "--program-headers", "--dynamic", "--version-info"])
            .arg(path);
        let output = command
            .output()
            .context("running readelf (Debian package: binutils)")?;
        if !output.status.success() {
            bail!(
                "readelf {}: {}",
                path.display(),
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Self::parse(&String::from_utf8_lossy(&output.stdout))
            .with_context(|| format!("{} is not a dynamically linked executable", path.display()))
    }

    fn parse(output: &str) -> Option<Self> {
        let between =
            |line: &str, start: &str| Some(line.split_once(start)?.1.split(']').next()?.to_owned());
        Some(Self {
            interpreter: output
                .lines()
                .find_map(|line| between(line, "[Requesting program interpreter: "))?,
            libraries: output
                .lines()
                .filter(|line| line.contains("(NEEDED)"))
                .filter_map(|line| between(line, "["))
                .collect(),
            // The loader ignores missing versions that are weak.
            glibc: output
                .lines()
                .filter(|line| !line.contains("WEAK"))
                .filter_map(|line| version(line.split_once("Name: GLIBC_")?.1))
                .max()?,
        })
    }
}

fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split_whitespace().next()?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_readelf() {
        let output = "\
  INTERP         0x000350 0x0000000000000350 0x0000000000000350 0x00001c 0x00001c R   0x1
      [Requesting program interpreter: /lib64/ld-linux-x86-64.so.2]
 0x0000000000000001 (NEEDED)             Shared library: [libgcc_s.so.1]
 0x0000000000000001 (NEEDED)             Shared library: [libc.so.6]
  0x0010:   Name: GLIBC_2.9  Flags: none  Version: 12
  0x0020:   Name: GLIBC_2.34  Flags: none  Version: 11
  0x0030:   Name: GLIBC_2.39  Flags: WEAK  Version: 10
  0x0040:   Name: GLIBC_2.2.5  Flags: none  Version: 9
";
        let expected = Elf {
            interpreter: "/lib64/ld-linux-x86-64.so.2".to_owned(),
            libraries: vec!["libgcc_s.so.1".to_owned(), "libc.so.6".to_owned()],
            glibc: (2, 34),
        };
        assert_eq!(Elf::parse(output), Some(expected));
    }
}
