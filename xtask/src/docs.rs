//! Builds the documentation as a site, with mdBook.
//!
//! The pages are written to be read in the repository, and some are outside of `docs`. So mdBook gets a copy of all
//! pages in the layout of the repository. Other files to which they link are copied as text, and a folder in the table
//! of contents gets a page that lists its chapters.

mod check;
#[cfg(test)]
mod health_guide;
pub mod markdown;
mod security_promises;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::sources::{self, Source};

/// Table of contents.
const SUMMARY: &str = "docs/SUMMARY.md";

/// Checks the pages, and builds the site in `target/docs/site`.
pub fn run() -> Result<Vec<String>> {
    let violations = check::check()?;
    if !violations.is_empty() {
        return Ok(violations);
    }
    let root = sources::root();
    let book = sources::target_dir().join("docs");
    if book.exists() {
        fs::remove_dir_all(&book).with_context(|| format!("removing {}", book.display()))?;
    }
    for (path, content) in book_files(&root, &sources::all(&["md"])?)? {
        let path = book.join("src").join(path);
        let written = fs::create_dir_all(path.parent().unwrap_or(&book))
            .and_then(|()| fs::write(&path, content));
        written.with_context(|| format!("writing {}", path.display()))?;
    }
    fs::copy(root.join("docs/book.toml"), book.join("book.toml"))
        .context("copying docs/book.toml")?;
    let status = Command::new("mdbook").arg("build").arg(&book).status();
    ensure!(
        status
            .context("running mdbook (install it with `.ci/install mdbook`)")?
            .success(),
        "mdbook failed"
    );
    println!("{}", book.join("site/index.html").display());
    Ok(Vec::new())
}

/// Returns the paths of the pages and folders in the table of contents, in its order.
fn chapters(summary: &Source) -> Vec<String> {
    let links = markdown::links(&summary.text);
    links
        .iter()
        .filter_map(|link| Some(markdown::resolve(&summary.path, &link.destination)?.0))
        .collect()
}

/// Returns the source files for mdBook, by their path. `root` is the folder of the repository.
fn book_files(root: &Path, pages: &[Source]) -> Result<BTreeMap<String, Vec<u8>>> {
    let summary = pages
        .iter()
        .find(|page| page.path == SUMMARY)
        .context("there is no table of contents")?;
    let read = |path: &str| fs::read(root.join(path)).with_context(|| format!("reading {path}"));
    let mut files = BTreeMap::new();
    for page in pages {
        let resolve = |destination: &str| {
            let resolved = markdown::resolve(&page.path, destination).map(|(path, _)| path);
            resolved.with_context(|| format!("{destination} is outside of the repository"))
        };
        for image in markdown::links(&page.text)
            .iter()
            .filter(|link| link.is_image)
        {
            let path = resolve(&image.destination)?;
            files.insert(path.clone(), read(&path)?);
        }
        // mdBook expects the table of contents in the root.
        let location = if page.path == SUMMARY {
            "SUMMARY.md"
        } else {
            &page.path
        };
        let to_root = "../".repeat(location.matches('/').count());
        let text = markdown::replace_links(&page.text, |destination| {
            let path = resolve(destination)?;
            if root.join(&path).is_dir() {
                return Ok(Some(format!("{to_root}{path}/README.md")));
            }
            if path.ends_with(".md") {
                return Ok((page.path == SUMMARY).then_some(path));
            }
            // Browsers show `.txt` instead of downloading it, and GitHub Pages omits folders such as `.ci`.
            let copy = format!(
                "{}.txt",
                path.trim_start_matches('.').trim_end_matches(".txt")
            );
            files.insert(copy.clone(), read(&path)?);
            Ok(Some(format!("{to_root}{copy}")))
        });
        files.insert(
            location.to_owned(),
            text.with_context(|| page.path.clone())?.into_bytes(),
        );
    }
    for folder in chapters(summary)
        .iter()
        .filter(|path| root.join(path).is_dir())
    {
        files
            .entry(format!("{folder}/README.md"))
            .or_insert_with(|| folder_page(folder, summary, pages).into());
    }
    Ok(files)
}

/// Returns a page that lists the chapters in a folder. Its title is the one in the table of contents.
fn folder_page(folder: &str, summary: &Source, pages: &[Source]) -> String {
    let mut text = String::new();
    for (link, path) in markdown::links(&summary.text)
        .into_iter()
        .zip(chapters(summary))
    {
        if path == folder {
            let title = summary.text[link.range]
                .trim_start_matches('[')
                .split(']')
                .next();
            text.insert_str(0, &format!("# {}\n\n", title.unwrap_or(folder)));
        } else if let Some(name) = path.strip_prefix(&format!("{folder}/")) {
            let heading = pages
                .iter()
                .find(|page| page.path == path)
                .and_then(|page| page.text.lines().next());
            text.push_str(&format!(
                "- [{}]({name})\n",
                heading.unwrap_or(name).trim_start_matches("# ")
            ));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_to_pages_folders_and_other_files_stay_in_the_book() {
        let pages = [
            (
                SUMMARY,
                "[Orlop](../README.md)\n\n- [Decisions](adr/)\n  - [One](adr/1.md)\n",
            ),
            ("README.md", "[all](docs/adr/) [gate](.ci/run)"),
            (
                "docs/adr/1.md",
                "# First\n\n[up](../../README.md#a) [`deny.toml`](../../deny.toml)",
            ),
        ];
        let pages = pages.map(|(path, text)| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        });
        let files = book_files(&sources::root(), &pages).unwrap();
        let text = |path: &str| String::from_utf8(files[path].clone()).unwrap();
        assert_eq!(
            text("SUMMARY.md"),
            "[Orlop](README.md)\n\n- [Decisions](docs/adr/README.md)\n  - [One](docs/adr/1.md)\n"
        );
        assert_eq!(
            text("README.md"),
            "[all](docs/adr/README.md) [gate](ci/run.txt)"
        );
        assert_eq!(
            text("docs/adr/README.md"),
            "# Decisions\n\n- [First](1.md)\n"
        );
        assert_eq!(
            text("docs/adr/1.md"),
            "# First\n\n[up](../../README.md#a) [`deny.toml`](../../deny.toml.txt)"
        );
        assert!(
            text("deny.toml.txt").contains("[licenses]") && text("ci/run.txt").starts_with("#!")
        );
    }
}
