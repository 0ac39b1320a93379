//! Finds the links, anchors and code spans of a Markdown page.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context, Result};
use pulldown_cmark::{Event, OffsetIter, Options, Parser, Tag, TagEnd};

/// Link or image whose destination is in the repository.
pub struct Link {
    /// Relative path, `#ANCHOR`, or both.
    pub destination: String,
    /// Bytes of the page that contain the link.
    pub range: Range<usize>,
    /// Whether the page shows the destination.
    pub is_image: bool,
}

fn events(text: &str) -> OffsetIter<'_> {
    Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter()
}

/// Returns the relative links of a page, including the `src` attributes of its HTML.
pub fn links(text: &str) -> Vec<Link> {
    let mut found = Vec::new();
    for (event, range) in events(text) {
        let link = |destination: &str, is_image| Link {
            destination: destination.to_owned(),
            range: range.clone(),
            is_image,
        };
        match event {
            Event::Start(Tag::Link { dest_url, .. }) => found.push(link(&dest_url, false)),
            Event::Start(Tag::Image { dest_url, .. }) => found.push(link(&dest_url, true)),
            Event::Html(html) | Event::InlineHtml(html) => {
                let sources = html
                    .split(" src=\"")
                    .skip(1)
                    .filter_map(|rest| rest.split('"').next());
                found.extend(sources.map(|source| link(source, true)));
            }
            _ => {}
        }
    }
    found.retain(|link| !link.destination.contains(':'));
    found
}

/// Replaces the destination of each relative link, except images, for which `replacement` returns another one.
///
/// Fails if such a link has its destination in a reference (`[text][name]`).
pub fn replace_links(
    text: &str,
    mut replacement: impl FnMut(&str) -> Result<Option<String>>,
) -> Result<String> {
    let mut result = text.to_owned();
    // From the end, so that the ranges of the remaining links stay valid.
    for Link {
        destination, range, ..
    } in links(text).into_iter().rev().filter(|link| !link.is_image)
    {
        if let Some(replacement) = replacement(&destination)? {
            let offset = text[range.clone()].rfind(&format!("]({destination}"));
            let offset =
                offset.with_context(|| format!("write the link as [text]({destination})"))?;
            let start = range.start + offset + "](".len();
            result.replace_range(start..start + destination.len(), &replacement);
        }
    }
    Ok(result)
}

/// Returns the anchors of the headings, as GitHub and mdBook derive them.
pub fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut heading = String::new();
    for (event, _) in events(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(part) | Event::Code(part) => heading.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut base = heading.to_lowercase().replace(' ', "-");
                base.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
                // Headings with the same text are numbered.
                let mut anchor = base.clone();
                let mut number = 0;
                while !found.insert(anchor) {
                    number += 1;
                    anchor = format!("{base}-{number}");
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the texts in backticks, outside of code blocks, each with its offset in bytes.
pub fn code_spans(text: &str) -> Vec<(usize, String)> {
    let spans = events(text).filter_map(|(event, range)| match event {
        Event::Code(code) => Some((range.start, code.into_string())),
        _ => None,
    });
    spans.collect()
}

/// Returns the path in the repository and the anchor to which a link of `page` leads, or `None` if it leaves the
/// repository.
pub fn resolve<'a>(page: &str, destination: &'a str) -> Option<(String, Option<&'a str>)> {
    let (path, anchor) = destination
        .split_once('#')
        .map_or((destination, None), |(path, anchor)| (path, Some(anchor)));
    if path.is_empty() {
        return Some((page.to_owned(), anchor));
    }
    if path.starts_with('/') {
        return None;
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in path.split('/').filter(|part| !["", "."].contains(part)) {
        if part == ".." {
            parts.pop()?;
        } else {
            parts.push(part);
        }
    }
    Some((parts.join("/"), anchor))
}
