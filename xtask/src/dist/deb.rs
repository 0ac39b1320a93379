//! Debian package: an `ar` archive with two tar archives (deb(5)).

use anyhow::{Result, bail};

use super::elf::Elf;
use super::files::{Entry, gzip, tar};
use super::{Build, VERSION};
use crate::sources;

/// Reloads systemd after the units were installed. None is enabled, because the host's role is not known.
const POSTINST: &str = "\
#!/bin/sh
set -e
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
";

/// Stops the services before the package is removed, but not before an upgrade. Containers keep running.
const PRERM: &str = "\
#!/bin/sh
set -e
if [ \"$1\" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now orlop-agent.service orlop-server.service orlop-up.service
fi
";

/// Returns the package.
pub fn package(build: &Build, elf: &Elf) -> Result<Vec<u8>> {
    let data = data(build)?;
    let control = [
        Entry::file("control", 0o644, control(build, elf, &data)?),
        Entry::file("postinst", 0o755, POSTINST),
        Entry::file("postrm", 0o755, POSTINST),
        Entry::file("prerm", 0o755, PRERM),
    ];
    let members = [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar.gz", gzip(&tar(&control, build.time)?)?),
        ("data.tar.gz", gzip(&tar(&data, build.time)?)?),
    ];
    let mut archive = b"!<arch>\n".to_vec();
    for (name, content) in members {
        // Name, time, owner, group, mode and size, each with a fixed width.
        let header = format!(
            "{name:<16}{:<12}0     0     100644  {:<10}`\n",
            build.time,
            content.len()
        );
        archive.extend(header.as_bytes());
        archive.extend(&content);
        if content.len() % 2 == 1 {
            archive.push(b'\n');
        }
    }
    Ok(archive)
}

/// Returns the installed files.
fn data(build: &Build) -> Result<Vec<Entry>> {
    let root = sources::root();
    let copyright = format!(
        "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\
         Upstream-Name: orlop\n\n\
         Files: *\n\
         Copyright: The Orlop authors\n\
         License: Apache-2.0\n{}",
        " On Debian systems, the full text is in /usr/share/common-licenses/Apache-2.0.\n"
    );
    let mut entries = vec![
        Entry::file("usr/bin/orlop", 0o755, build.binary.clone()),
        // For config.yaml, server.env and agent.env, which contain join tokens.
        Entry::directory("etc/orlop", 0o700),
        Entry::file(
            "usr/share/bash-completion/completions/orlop",
            0o644,
            "source <(orlop completion bash)\n",
        ),
        Entry::file("usr/share/doc/orlop/copyright", 0o644, copyright),
        Entry::copy(
            &root.join("CHANGELOG.md"),
            "usr/share/doc/orlop/CHANGELOG.md",
        )?,
    ];
    let deploy = root.join("deploy");
    entries.extend(Entry::copy_folder(
        &deploy.join("systemd"),
        "usr/lib/systemd/system",
    )?);
    entries.extend(Entry::copy_folder(
        &deploy.join("examples"),
        "usr/share/doc/orlop/examples",
    )?);
    Ok(entries)
}

/// Returns the file `control`, with the packages of the libraries that the executable needs.
fn control(build: &Build, elf: &Elf, data: &[Entry]) -> Result<String> {
    let (major, minor) = elf.glibc;
    let mut depends = vec![format!("libc6 (>= {major}.{minor})")];
    for library in &elf.libraries {
        match library.as_str() {
            "libgcc_s.so.1" => depends.push("libgcc-s1".to_owned()),
            "libc.so.6" | "libm.so.6" | "libdl.so.2" | "libpthread.so.0" | "librt.so.1" => {}
            name if elf.interpreter.ends_with(name) => {}
            name => bail!("unknown Debian package of {name}: add it to {}", file!()),
        }
    }
    let size: u64 = data.iter().map(Entry::size).sum();
    Ok(format!(
        "Package: orlop\n\
         Version: {VERSION}\n\
         Architecture: {}\n\
         Maintainer: The Orlop authors <orlop@localhost>\n\
         Installed-Size: {}\n\
         Depends: {}\n\
         Recommends: ca-certificates\n\
         Section: admin\n\
         Priority: optional\n\
         Description: Kubernetes-compatible cluster in a single binary\n \
         API server, replicated store, scheduler, controllers, container runtime,\n \
         service proxy and DNS. kubectl works unchanged, and its commands are built in.\n",
        build.platform.architecture,
        size.div_ceil(1024),
        depends.join(", ")
    ))
}
