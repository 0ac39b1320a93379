//! Tests of `deploy/install.sh`, with releases whose executable is a script or `true`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Output;

use tempfile::TempDir;

use super::*;

const NEW: &str = "#!/bin/sh\necho orlop new\n";
const OLD: &str = "installed before";

/// Folder with a release in `release`, and an earlier installation in `bin`.
struct Host {
    folder: TempDir,
}

impl Host {
    /// Returns a Mac, and a release for it with this executable.
    fn new(executable: &str) -> Host {
        let host = Host {
            folder: tempfile::tempdir().unwrap(),
        };
        for name in ["bin", "tmp", "tools"] {
            fs::create_dir(host.path(name)).unwrap();
        }
        fs::write(host.path("bin/orlop"), OLD).unwrap();
        fs::write(host.path("executable"), executable).unwrap();
        host.set_platform("Darwin", "arm64");
        host.task(
            |arguments| run_at(arguments, 0),
            &[
                "--client",
                "darwin-arm64",
                "--binary",
                &host.path("executable"),
            ],
        );
        host
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    fn archive(&self) -> String {
        self.path(&format!("release/orlop-{VERSION}-darwin-arm64.tar.gz"))
    }

    /// Runs a task of xtask on the release, and returns its violations.
    fn task(&self, task: fn(&[String]) -> Result<Vec<String>>, arguments: &[&str]) -> Vec<String> {
        let mut arguments: Vec<String> = arguments
            .iter()
            .map(|argument| (*argument).to_owned())
            .collect();
        arguments.extend(["--out".to_owned(), self.path("release")]);
        task(&arguments).unwrap()
    }

    /// Sets what `uname` prints.
    fn set_platform(&self, system: &str, machine: &str) {
        let script =
            format!("#!/bin/sh\nif [ $1 = -s ]; then echo {system}; else echo {machine}; fi\n");
        fs::write(self.path("tools/uname"), script).unwrap();
        fs::set_permissions(self.path("tools/uname"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn run_script(&self, script: impl AsRef<Path>, arguments: &[&str]) -> Output {
        let mut command = Command::new("sh");
        command
            .arg(script.as_ref())
            .args(["--bin-dir", &self.path("bin")])
            .args(arguments);
        command.env(
            "PATH",
            format!("{}:{}", self.path("tools"), std::env::var("PATH").unwrap()),
        );
        let output = command
            .env("TMPDIR", self.path("tmp"))
            .env("no_proxy", "*")
            .output()
            .unwrap();
        assert_eq!(
            fs::read_dir(self.path("tmp")).unwrap().count(),
            0,
            "temporary files remain"
        );
        assert_eq!(
            fs::read_dir(self.path("bin")).unwrap().count(),
            1,
            "staged files remain"
        );
        output
    }

    fn install(&self, arguments: &[&str]) -> Output {
        self.run_script(sources::root().join("deploy/install.sh"), arguments)
    }

    /// Checks that an installation fails with this message, and keeps the earlier one.
    fn check_failure(&self, from: &str, message: &str) {
        let output = self.install(&["--from", from]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && error.contains(message),
            "{output:?}"
        );
        assert_eq!(fs::read_to_string(self.path("bin/orlop")).unwrap(), OLD);
    }

    /// Serves the release at its path in a repository, and returns the URL of the repository. With `truncate`, the
    /// connection ends in the middle of each archive.
    fn serve(&self, truncate: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let release = PathBuf::from(self.path("release"));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let path = head[0].split(' ').nth(1).unwrap();
                let name = path.strip_prefix(&format!("/releases/download/v{VERSION}/"));
                let file = name.and_then(|name| fs::read(release.join(name)).ok());
                let (status, body) = file.map_or((404, Vec::new()), |body| (200, body));
                let sent = if truncate && path.ends_with(".tar.gz") {
                    body.len() / 2
                } else {
                    body.len()
                };
                write!(
                    stream,
                    "HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n",
                    body.len()
                )
                .unwrap();
                stream.write_all(&body[..sent]).unwrap();
            }
        });
        url
    }
}

#[test]
#[ignore = "needs tar"]
fn replaces_the_executable_with_a_new_file() {
    let host = Host::new(NEW);
    // A process that runs the earlier executable has it open like this.
    let earlier = fs::File::open(host.path("bin/orlop")).unwrap();
    let output = host.install(&["--from", &host.path("release")]);
    assert!(
        output.status.success() && output.stdout.starts_with(b"installed orlop new as "),
        "{output:?}"
    );
    assert_eq!(fs::read_to_string(host.path("bin/orlop")).unwrap(), NEW);
    assert_eq!(
        fs::metadata(host.path("bin/orlop")).unwrap().mode() & 0o777,
        0o755
    );
    assert_eq!(std::io::read_to_string(earlier).unwrap(), OLD);
}

#[test]
#[ignore = "needs tar, readelf"]
fn installs_the_units_on_linux() {
    let host = Host::new(NEW);
    host.set_platform("Linux", std::env::consts::ARCH);
    host.task(|arguments| run_at(arguments, 0), &["--binary", "/bin/true"]);
    let output = host.install(&[
        "--from",
        &host.path("release"),
        "--unit-dir",
        &host.path("units"),
    ]);
    assert!(output.status.success(), "{output:?}");
    assert!(fs::read(host.path("bin/orlop")).unwrap() == fs::read("/bin/true").unwrap());
    let count = |folder: &Path| fs::read_dir(folder).unwrap().count();
    assert_eq!(
        count(host.path("units").as_ref()),
        count(&sources::root().join("deploy/systemd"))
    );
}

#[test]
#[ignore = "needs tar"]
fn refuses_a_valid_archive_with_a_wrong_checksum() {
    let host = Host::new(NEW);
    let other = Host::new(&format!("#!/bin/sh\ntouch {}\n", host.path("executed")));
    fs::copy(other.archive(), host.archive()).unwrap();
    host.check_failure(&host.path("release"), "has the checksum");
    assert!(!Path::new(&host.path("executed")).exists());
}

#[test]
#[ignore = "needs tar"]
fn refuses_a_missing_or_ambiguous_entry() {
    let host = Host::new(NEW);
    let sums = fs::read_to_string(host.path("release/SHA256SUMS")).unwrap();
    for (sums, message) in [
        (
            sums.replace("arm64", "amd64"),
            "lists no archive for darwin-arm64",
        ),
        (
            sums.replace(VERSION, "0.0.1") + &sums,
            "lists several archives",
        ),
    ] {
        fs::write(host.path("release/SHA256SUMS"), sums).unwrap();
        host.check_failure(&host.path("release"), message);
    }
}

#[test]
#[ignore = "needs tar"]
fn refuses_an_executable_that_does_not_run() {
    let host = Host::new("#!/bin/sh\nexit 127\n");
    host.check_failure(&host.path("release"), "does not run on this host");
}

#[test]
fn refuses_an_unknown_platform_and_plain_http() {
    let host = Host::new(NEW);
    host.check_failure("http://localhost/release", "must begin with https://");
    host.set_platform("Linux", "riscv64");
    host.check_failure(&host.path("release"), "cannot install on Linux riscv64");
}

#[test]
#[ignore = "needs tar, curl"]
fn refuses_a_missing_or_truncated_download() {
    let host = Host::new(NEW);
    let url = host.serve(true);
    host.check_failure(&url, &format!("cannot download {url}/SHA256SUMS"));
    let url = format!("{url}/releases/download/v{VERSION}");
    host.check_failure(&url, &format!("cannot download {url}/orlop-"));
}

#[test]
#[ignore = "needs tar, curl"]
fn script_of_a_complete_release_downloads_from_it() {
    let host = Host::new(NEW);
    let arguments = ["--repository-url", &host.serve(false)];
    let missing = host.task(release::write_files, &arguments);
    assert!(!missing.is_empty() && !Path::new(&host.path("release/install.sh")).exists());
    for name in missing.iter().map(|line| line.split(' ').next().unwrap()) {
        fs::write(host.path(&format!("release/{name}")), name).unwrap();
    }
    assert_eq!(host.task(release::write_files, &arguments), [""; 0]);
    let sums = fs::read_to_string(host.path("release/SHA256SUMS")).unwrap();
    assert_eq!(
        sums.lines().count() + 1,
        fs::read_dir(host.path("release")).unwrap().count()
    );

    let output = host.run_script(host.path("release/install.sh"), &[]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fs::read_to_string(host.path("bin/orlop")).unwrap(), NEW);
}
