//! Gives other hosts access to an SFTP server, with the user's own access to it.

use std::io::SeekFrom;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use russh_sftp::protocol::{FileAttributes, OpenFlags};
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};

use super::{Address, HOST_KEYS, KEY, NOT_INSTALLED, Sftp};
use crate::storage::Credentials;

const SSH_DIR: &str = ".ssh";
const AUTHORIZED_KEYS: &str = ".ssh/authorized_keys";
/// Options in `authorized_keys` that allow nothing but SFTP.
const RESTRICTIONS: &str = "restrict,command=\"internal-sftp\"";

/// Output of `ssh -G`: the user's settings for a destination.
struct SshConfig(String);

/// Runs a program of OpenSSH, and returns its output.
fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().context(NOT_INSTALLED)?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

// === impl SshConfig ===

impl SshConfig {
    fn load(address: &Address) -> Result<Self> {
        output_of(Command::new("ssh").arg("-G").args(address.arguments())).map(Self)
    }

    /// Returns the value of a setting, which is empty if it is not set.
    fn get(&self, name: &str) -> &str {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
            .unwrap_or("")
    }

    /// Returns the keys of the host in the files of known hosts, and in `extra_file`, as lines
    /// `TYPE KEY`.
    fn host_keys(&self, extra_file: &str) -> Result<String> {
        let name = match (
            self.get("hostkeyalias"),
            self.get("hostname"),
            self.get("port"),
        ) {
            ("", host, "22") => host.to_owned(),
            ("", host, port) => format!("[{host}]:{port}"),
            (alias, ..) => alias.to_owned(),
        };

        let mut keys = Vec::new();
        let lists = [
            self.get("userknownhostsfile"),
            self.get("globalknownhostsfile"),
        ];
        for file in lists
            .iter()
            .flat_map(|list| list.split(' '))
            .chain([extra_file])
        {
            // Expand `~`, because `ssh -G` does not do so before OpenSSH 8.4.
            let in_home = file
                .strip_prefix("~/")
                .and_then(|rest| Some(std::env::home_dir()?.join(rest)));
            let mut search = Command::new("ssh-keygen");
            search
                .args(["-F", &name, "-f"])
                .arg(in_home.unwrap_or_else(|| file.into()));

            // The exit status is ignored: `ssh-keygen` fails if the file is missing or lacks the
            // host. Lines that start with `@` are authorities and revoked keys.
            let matches = String::from_utf8(search.output().context(NOT_INSTALLED)?.stdout)?;
            let lines = matches.lines().filter(|line| !line.starts_with(['#', '@']));
            for line in lines {
                // A line has the form `HOST TYPE KEY [COMMENT]`.
                let type_and_key: Vec<_> = line.split_whitespace().skip(1).take(2).collect();
                keys.push(type_and_key.join(" "));
            }
        }

        ensure!(
            !keys.is_empty(),
            "no file of known hosts has a key of {name}; add it, for example with ssh-keyscan"
        );
        Ok(keys.join("\n"))
    }
}

// === impl Address ===

impl Address {
    /// Returns the text of the address, with the user, host name and port that `ssh` uses for it.
    pub fn resolved(&self) -> Result<String> {
        let config = SshConfig::load(self)?;
        let [user, host, port] = ["user", "hostname", "port"].map(|name| config.get(name));
        let path = if self.path.is_empty() {
            "/"
        } else {
            &self.path
        };
        if host.contains(':') {
            Ok(format!("//{user}@[{host}]:{port}/{path}"))
        } else if port == "22" {
            Ok(format!("{user}@{host}:{path}"))
        } else {
            Ok(format!("//{user}@{host}:{port}/{path}"))
        }
    }

    /// Returns credentials with the host key that the user trusts, and the private key in
    /// `key_file`. Without `key_file`, creates a key and authorizes it for SFTP on the server.
    pub fn grant_access(&self, key_file: Option<&Path>, report: fn(&str)) -> Result<Credentials> {
        let directory = tempfile::tempdir()?;
        let new_key_file = directory.path().join("key");
        if key_file.is_none() {
            let options = ["-q", "-t", "ed25519", "-N", "", "-C", "orlop-backup", "-f"];
            output_of(Command::new("ssh-keygen").args(options).arg(&new_key_file))?;
        }
        let file = key_file.unwrap_or(&new_key_file);
        let public_key = output_of(
            Command::new("ssh-keygen")
                .args(["-y", "-P", "", "-f"])
                .arg(file),
        )
        .with_context(|| {
            format!(
                "{} must be a private key without a passphrase",
                file.display()
            )
        })?;

        // The login verifies the host key as the user has configured. `ssh` adds a newly accepted
        // key to the first file of known hosts, so list a temporary file first.
        let config = SshConfig::load(self)?;
        let accepted = directory.path().join("known_hosts").display().to_string();
        let mut options = vec![format!(
            "-oUserKnownHostsFile=\"{accepted}\" {}",
            config.get("userknownhostsfile")
        )];
        if let Some(file) = key_file {
            options.push(format!("-i{}", file.display()));
        }
        let sftp = Sftp::start(self, &options)
            .with_context(|| format!("cannot log in to {}", self.destination))?;
        let host_keys = config.host_keys(&accepted)?;

        if key_file.is_none() {
            sftp.runtime.block_on(sftp.authorize(public_key.trim())).with_context(|| {
                format!(
                    "cannot add a key to {AUTHORIZED_KEYS}; install one yourself, and name it with \
                     --ssh-key"
                )
            })?;
            report(&format!(
                "added a new key, only for SFTP, to {AUTHORIZED_KEYS} of {}",
                self.destination
            ));
        }

        // A recovery file does not keep white space at the ends of lines.
        let key_text = std::fs::read_to_string(file)?;
        let key_lines: Vec<_> = key_text.trim().lines().map(str::trim).collect();
        let key = key_lines.join("\n");
        Ok([(KEY.to_owned(), key), (HOST_KEYS.to_owned(), host_keys)].into())
    }
}

// === impl Sftp ===

impl Sftp {
    /// Appends a key to `authorized_keys`. The file is never rewritten, because a failure must not
    /// lock the user out.
    async fn authorize(&self, public_key: &str) -> Result<()> {
        let mode = |mode: u32| FileAttributes {
            permissions: Some(mode),
            ..FileAttributes::empty()
        };
        if !self.session.try_exists(SSH_DIR).await? {
            self.session.create_dir(SSH_DIR).await?;
            self.session.set_metadata(SSH_DIR, mode(0o700)).await?;
        }

        let flags = OpenFlags::WRITE | OpenFlags::CREATE | OpenFlags::APPEND;
        let mut file = self
            .session
            .open_with_flags_and_attributes(AUTHORIZED_KEYS, flags, mode(0o600))
            .await?;
        // Seek, because not all servers obey APPEND. Start with a newline, because the last line
        // of the file may lack one.
        file.seek(SeekFrom::End(0)).await?;
        file.write_all(format!("\n{RESTRICTIONS} {public_key}\n").as_bytes())
            .await?;
        file.flush().await?;
        Ok(file.close().await?)
    }
}
