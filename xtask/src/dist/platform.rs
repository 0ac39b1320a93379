//! Platforms of the packages, and the build of `orlop` for one of them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{cargo, sources};

/// Operating system of a package. Only those for Linux can run a cluster; the others have the client commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Linux,
    MacOs,
    Windows,
}

/// Operating system and processor architecture of a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Platform {
    pub system: System,
    /// Name of the architecture in Debian, OCI and Go.
    pub architecture: &'static str,
    /// Target of the Rust compiler.
    target: &'static str,
    /// C compiler for this platform on other hosts, and its Debian package. Only macOS can build for macOS.
    cross_compiler: Option<(&'static str, &'static str)>,
}

/// All platforms of a release.
pub const PLATFORMS: [Platform; 5] = [
    Platform {
        system: System::Linux,
        architecture: "amd64",
        target: "x86_64-unknown-linux-gnu",
        cross_compiler: Some((
            "x86_64-linux-gnu-gcc",
            "gcc-x86-64-linux-gnu libc6-dev-amd64-cross",
        )),
    },
    Platform {
        system: System::Linux,
        architecture: "arm64",
        target: "aarch64-unknown-linux-gnu",
        cross_compiler: Some((
            "aarch64-linux-gnu-gcc",
            "gcc-aarch64-linux-gnu libc6-dev-arm64-cross",
        )),
    },
    Platform {
        system: System::MacOs,
        architecture: "amd64",
        target: "x86_64-apple-darwin",
        cross_compiler: None,
    },
    Platform {
        system: System::MacOs,
        architecture: "arm64",
        target: "aarch64-apple-darwin",
        cross_compiler: None,
    },
    Platform {
        system: System::Windows,
        architecture: "amd64",
        target: "x86_64-pc-windows-gnu",
        cross_compiler: Some(("x86_64-w64-mingw32-gcc", "gcc-mingw-w64-x86-64")),
    },
];

/// Returns the platforms of `--arch` or `--client`. The default is Linux on the architecture of this host.
pub fn select(architecture: Option<&str>, client: Option<&str>) -> Result<Vec<Platform>> {
    let (linux, clients): (Vec<_>, Vec<_>) = PLATFORMS
        .into_iter()
        .partition(|platform| platform.system == System::Linux);
    let found: Vec<Platform> = match (architecture, client) {
        (Some(_), Some(_)) => bail!("use either --arch or --client"),
        (Some("all"), None) => linux,
        (Some(name), None) => linux
            .into_iter()
            .filter(|platform| platform.architecture == name)
            .collect(),
        (None, Some(name)) => clients
            .into_iter()
            .filter(|platform| platform.name() == name)
            .collect(),
        (None, None) => linux
            .into_iter()
            .filter(|platform| platform.is_host())
            .collect(),
    };
    if found.is_empty() {
        let name = architecture.or(client).unwrap_or("this host");
        let known: Vec<String> = PLATFORMS.iter().map(|platform| platform.flag()).collect();
        bail!(
            "there are no packages for {name}; use one of {}",
            known.join(", ")
        );
    }
    Ok(found)
}

// === impl Platform ===

impl Platform {
    /// Returns the name in file names, as in Go: `linux-amd64`, `darwin-arm64`.
    pub fn name(self) -> String {
        let system = match self.system {
            System::Linux => "linux",
            System::MacOs => "darwin",
            System::Windows => "windows",
        };
        format!("{system}-{}", self.architecture)
    }

    /// Returns the flag of `cargo xtask dist` that selects this platform.
    pub fn flag(self) -> String {
        if self.system == System::Linux {
            format!("--arch {}", self.architecture)
        } else {
            format!("--client {}", self.name())
        }
    }

    /// Returns the file name of the executable.
    pub fn executable(self) -> &'static str {
        if self.system == System::Windows {
            "orlop.exe"
        } else {
            "orlop"
        }
    }

    /// Whether this is the platform of this host, which must run Linux.
    fn is_host(self) -> bool {
        cfg!(target_os = "linux")
            && self.system == System::Linux
            && self.target.starts_with(std::env::consts::ARCH)
    }

    /// Returns the command that compiles C code for this platform.
    pub fn c_compiler(self) -> &'static str {
        self.cross_compiler
            .filter(|_| !self.is_host())
            .map_or("cc", |(command, _)| command)
    }

    /// Checks that this host can compile Rust and C code for the platform.
    pub fn check_compilers(self) -> Result<()> {
        if self.is_host() {
            return Ok(());
        }
        let name = self.name();
        let target = self.target;
        if self.system == System::MacOs && !cfg!(target_os = "macos") {
            bail!("cannot build for {name}: this needs a host with macOS");
        }
        let mut rustc = Command::new("rustc");
        rustc
            .current_dir(sources::root())
            .args(["--print", "target-libdir", "--target", target]);
        let libraries = rustc.output().context("running rustc")?;
        if !Path::new(String::from_utf8_lossy(&libraries.stdout).trim()).is_dir() {
            bail!("cannot build for {name}: run `rustup target add {target}` first");
        }
        if let Some((compiler, packages)) = self.cross_compiler
            && Command::new(compiler).arg("--version").output().is_err()
        {
            bail!(
                "cannot build for {name}: {compiler} is missing (Debian: apt-get install {packages})"
            );
        }
        Ok(())
    }

    /// Builds the executable and returns its path.
    pub fn build(self, profile: &str) -> Result<PathBuf> {
        let mut command = cargo::command(&[
            "build",
            "--locked",
            "--package",
            "orlop",
            "--profile",
            profile,
        ]);
        if self.system == System::Linux {
            command.args(["--features", "jemalloc"]);
        }
        let mut folder = sources::target_dir();
        if !self.is_host() {
            command.args(["--target", self.target]);
            let variable = self.target.to_uppercase().replace('-', "_");
            command.env(format!("CARGO_TARGET_{variable}_LINKER"), self.c_compiler());
            folder.push(self.target);
        }
        if self.architecture == "arm64" {
            // Kernels for arm64 have pages of 4, 16 or 64 KiB. jemalloc needs the largest.
            command.env("JEMALLOC_SYS_WITH_LG_PAGE", "16");
        }
        if !command.status().context("running cargo")?.success() {
            bail!("cargo build failed");
        }
        // The directory of the profile `dev` is called `debug`.
        Ok(folder
            .join(if profile == "dev" { "debug" } else { profile })
            .join(self.executable()))
    }
}
