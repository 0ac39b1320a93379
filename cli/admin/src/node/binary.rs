//! Executable that is installed on a host.

use std::io;
use std::path::Path;

use client::Client;
use kubectl::error::{Error, Result, message};
use kubectl::report;
use sha2::{Digest as _, Sha256};
use upgrade_core::api::{Build, Cluster, PATH};
use upgrade_core::gzip;

use super::host::EXECUTABLE;
use super::ssh::Shell;

/// Script that prints the version marker of the file `$1`, if there is one. The brackets keep the script from being
/// taken for a marker of this executable.
const PRINT_MARKER: &str =
    r#"[ ! -f "$1" ] || grep -ao 'orlop-version-marke[r]:[0-9]*:[!-:<-~]*;' "$1""#;

/// Size of the parts of an executable that are compressed at the same time.
const PART_BYTES: usize = 16 << 20;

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

/// Compresses on all cores. `gzip -d` reads the concatenated parts as one file (RFC 1952, 2.2).
fn compress(content: &[u8]) -> io::Result<Vec<u8>> {
    std::thread::scope(|scope| {
        let threads = content
            .chunks(PART_BYTES)
            .map(|part| scope.spawn(|| gzip::compress(part)));
        let mut compressed = Vec::new();
        for thread in Vec::from_iter(threads) {
            compressed.extend(
                thread
                    .join()
                    .map_err(|_| io::Error::other("cannot compress the executable"))??,
            );
        }
        Ok(compressed)
    })
}

/// Fails if one of `installed`, which are names of hosts with their builds, is newer than `own`.
fn check_newest(own: &Build, installed: &[(String, Build)]) -> Result<()> {
    let Some((host, newer)) = installed.iter().find(|(_, build)| own.is_older_than(build)) else {
        return Ok(());
    };
    message(format!(
        "{host} has Orlop {}, which is newer than this executable ({}); use that release, or name the executable to install with --binary",
        newer.release, own.release
    ))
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
        Ok(Binary {
            digest: hex::encode(Sha256::digest(&content)),
            content,
        })
    }

    /// Fails if a server of the cluster, or the host itself, has a newer executable than the running one.
    pub async fn check_not_older(client: Option<&Client>, shell: &mut Shell) -> Result<()> {
        let mut installed = Vec::new();
        if let Some(client) = client {
            let cluster: Cluster = client.get_path(PATH).await?;
            let servers = cluster
                .hosts
                .into_iter()
                .filter(|(_, host)| host.member.is_some());
            installed.extend(servers.filter_map(|(name, host)| Some((name, host.report?.build))));
        }

        let marker = shell.run(PRINT_MARKER, &[EXECUTABLE]).await?.text;
        if let Some(version) = version::find(marker.as_bytes()) {
            installed.push(("the host".to_owned(), Build::new(version, "")));
        }

        check_newest(&Build::new(version::own().clone(), ""), &installed)
    }

    /// Writes the executable to `path` on the host. It is sent compressed if the host has gzip.
    pub async fn upload(&self, shell: &mut Shell, path: &str) -> Result<()> {
        let has_gzip = shell.run("command -v gzip", &[]).await?.is_success;
        let compressed = has_gzip.then(|| compress(&self.content)).transpose()?;
        let data = compressed.as_ref().unwrap_or(&self.content);
        let decoder = if has_gzip { "gzip -dc" } else { "cat" };

        let form = if has_gzip {
            "compressed"
        } else {
            "not compressed, because the host has no gzip"
        };
        report!(
            "uploading orlop from this machine ({} MiB, {form})",
            data.len().div_ceil(1 << 20)
        );
        shell
            .upload(
                "store orlop",
                include_str!("scripts/stage.sh"),
                &[path, &self.digest, decoder],
                data,
            )
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executable_that_is_older_than_a_server_is_refused() {
        let build = |release: &str| Build {
            release: release.to_owned(),
            ..Build::default()
        };
        let installed = [("server/a".to_owned(), build("0.10.0"))];
        assert!(check_newest(&build("0.10.0"), &installed).is_ok());
        let error = check_newest(&build("0.9.0"), &installed)
            .unwrap_err()
            .to_string();
        assert!(error.contains("server/a has Orlop 0.10.0"), "{error}");
    }

    #[test]
    fn gzip_reads_all_parts_in_order() {
        let content = [vec![1; PART_BYTES], vec![2; 3]].concat();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, compress(&content).unwrap()).unwrap();

        let output = std::process::Command::new("gzip")
            .arg("-dc")
            .stdin(file.reopen().unwrap())
            .output();
        assert!(output.unwrap().stdout == content);
    }

    #[test]
    fn architecture_comes_from_the_elf_header() {
        let elf = |machine: u8| [b"\x7fELF\x02\x01".as_slice(), &[0; 12], &[machine, 0]].concat();
        assert_eq!(machine_of(&elf(62)), Some("x86_64"));
        assert_eq!(machine_of(&elf(183)), Some("aarch64"));
        assert_eq!(machine_of(&elf(40)), None);
        assert_eq!(
            machine_of(b"\xcf\xfa\xed\xfe and more of a Mach-O file"),
            None
        );
        assert_eq!(machine_of(b""), None);
    }
}
