//! What a release has besides its packages: the notes, the install script and the checksums.
//!
//! `docs/contributing/releasing.md` has the steps of a release.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};

use super::platform::PLATFORMS;
use super::{VERSION, output_folder, package_names, write};
use crate::docs::markdown;
use crate::sim::option;
use crate::sources;

/// File name of the install script, in `deploy` and in a release.
const INSTALL_SCRIPT: &str = "install.sh";

/// Line of the install script that gets the URL of the release.
const URL_LINE: &str = "\nRELEASE_URL=''\n";

/// Checks that `--tag` names this version, and writes its section of the changelog to the file `--out`.
pub fn write_notes(arguments: &[String]) -> Result<Vec<String>> {
    let tag: String = option(arguments, "--tag")?.context("--tag is missing")?;
    let out: PathBuf = option(arguments, "--out")?.context("--out is missing")?;
    let changelog =
        fs::read_to_string(sources::root().join("CHANGELOG.md")).context("reading CHANGELOG.md")?;
    write(
        &out,
        notes(&changelog, &tag, &repository_url(arguments)?)?.as_bytes(),
    )?;
    Ok(Vec::new())
}

/// Checks that the output folder has the packages of all platforms, and adds the install script and the checksums.
pub fn write_files(arguments: &[String]) -> Result<Vec<String>> {
    let url = format!(
        "{}/releases/download/v{VERSION}",
        repository_url(arguments)?
    );
    let out = output_folder(arguments)?;
    let mut missing = Vec::new();
    for platform in PLATFORMS {
        let names = package_names(platform)
            .into_iter()
            .filter(|name| !out.join(name).is_file());
        missing.extend(
            names.map(|name| format!("{name} is missing: cargo xtask dist {}", platform.flag())),
        );
    }
    if missing.is_empty() {
        let script = fs::read_to_string(sources::root().join("deploy").join(INSTALL_SCRIPT));
        let script = script.context("reading the install script")?;
        ensure!(
            script.contains(URL_LINE),
            "the install script has no line {}",
            URL_LINE.trim()
        );
        let script = script.replace(URL_LINE, &format!("\nRELEASE_URL='{url}'\n"));
        write(&out.join(INSTALL_SCRIPT), script.as_bytes())?;
        write_checksums(&out)?;
    }
    Ok(missing)
}

/// Writes `SHA256SUMS`, in the format of `sha256sum`, for the files of this version that are in `folder`.
pub fn write_checksums(folder: &Path) -> Result<()> {
    let mut sums = String::new();
    for name in PLATFORMS
        .into_iter()
        .flat_map(package_names)
        .chain([INSTALL_SCRIPT.to_owned()])
    {
        let path = folder.join(&name);
        if path.exists() {
            let content = fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            sums.push_str(&format!(
                "{}  {name}\n",
                hex::encode(Sha256::digest(content))
            ));
        }
    }
    write(&folder.join("SHA256SUMS"), sums.as_bytes())
}

/// Returns the value of `--repository-url`, which is safe to write into a shell script.
fn repository_url(arguments: &[String]) -> Result<String> {
    let url: String =
        option(arguments, "--repository-url")?.context("--repository-url is missing")?;
    let is_plain = url
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || ":/._-".contains(letter));
    ensure!(
        is_plain && url.contains("://"),
        "--repository-url: {url} is not the URL of a repository"
    );
    Ok(url.trim_end_matches('/').to_owned())
}

/// Returns the section of the changelog for this version. Relative links become links to the files at the tag.
fn notes(changelog: &str, tag: &str, repository_url: &str) -> Result<String> {
    if tag != format!("v{VERSION}") {
        bail!(
            "the tag is {tag}, but Cargo.toml has the version {VERSION}: the tag must be v{VERSION}"
        );
    }
    let heading = format!("## [{VERSION}]");
    let lines = changelog
        .lines()
        .skip_while(|line| !line.starts_with(&heading))
        .skip(1);
    let section = lines
        .take_while(|line| !line.starts_with("## "))
        .collect::<Vec<_>>()
        .join("\n");
    ensure!(
        !section.trim().is_empty(),
        "CHANGELOG.md has no changes below a heading `{heading}`"
    );
    let section = format!("{}\n", section.trim());
    markdown::replace_links(&section, |link| {
        Ok(Some(format!("{repository_url}/blob/{tag}/{link}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "https://example.com/a/b";

    #[test]
    fn notes_are_the_section_of_the_version_with_absolute_links() {
        let changelog = format!(
            "## [Unreleased]\n\n- Later\n\n## [{VERSION}] - 2027-01-01\n\n### Added\n\n\
             - [Guide](docs/a.md#b), [site](https://example.org)\n\n## [0.0.1]\n\n- Earlier\n"
        );
        assert_eq!(
            notes(&changelog, &format!("v{VERSION}"), URL).unwrap(),
            format!(
                "### Added\n\n- [Guide]({URL}/blob/v{VERSION}/docs/a.md#b), [site](https://example.org)\n"
            )
        );
    }

    #[test]
    fn tag_must_be_the_version() {
        let changelog = format!("## [{VERSION}]\n\n- Change\n");
        for tag in [VERSION, "v99.0.0", &format!("v{VERSION}-rc.1")] {
            let error = notes(&changelog, tag, URL).unwrap_err().to_string();
            assert!(error.contains("the tag must be"), "{error}");
        }
    }

    #[test]
    fn version_must_be_in_the_changelog() {
        let error =
            notes("## [Unreleased]\n\n- Change\n", &format!("v{VERSION}"), URL).unwrap_err();
        assert!(
            error.to_string().contains("CHANGELOG.md has no changes"),
            "{error}"
        );
    }

    #[test]
    fn repository_url_cannot_end_the_quotes_of_the_script() {
        assert!(
            repository_url(&[
                "--repository-url".into(),
                "https://example.com/';id;'".into()
            ])
            .is_err()
        );
    }
}
