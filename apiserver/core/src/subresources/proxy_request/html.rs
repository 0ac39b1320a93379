//! Rewrites the links in proxied HTML pages, so that they lead through the proxy. All other bytes
//! stay unchanged.

use std::ops::Range;

use super::headers::rewrite_location;
use crate::plan_types::connect_plan::ProxyRequest;

/// Maximum size of a page whose links are rewritten, before and after rewriting.
pub const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Attributes that contain a URL, each with its elements (`k8s.io/apimachinery/pkg/util/proxy`).
const URL_ATTRIBUTES: &[(&str, &[&str])] = &[
    ("action", &["form"]),
    ("background", &["body"]),
    ("cite", &["blockquote", "del", "ins", "q"]),
    ("classid", &["object"]),
    ("codebase", &["applet", "object"]),
    ("data", &["object"]),
    ("formaction", &["button", "input"]),
    ("href", &["a", "area", "base", "link"]),
    ("icon", &["command"]),
    ("longdesc", &["frame", "iframe", "img"]),
    ("manifest", &["html"]),
    ("poster", &["video"]),
    ("profile", &["head"]),
    (
        "src",
        &[
            "audio", "embed", "frame", "iframe", "img", "input", "script", "source", "video",
        ],
    ),
    ("usemap", &["img", "input", "object"]),
];
/// Elements whose content is text, even if it looks like tags.
const RAW_TEXT: &[&str] = &[
    "iframe", "noembed", "noframes", "noscript", "script", "style", "textarea", "title", "xmp",
];

/// Position in a page. Follows the tokenization of the HTML standard (section 13.2.5) as far as
/// start tags need it.
struct Scanner<'a> {
    page: &'a [u8],
    offset: usize,
}

/// Returns the page with rewritten links; `None` if it exceeds [`MAX_PAGE_BYTES`]. `host` is the
/// host that the client has requested.
pub fn rewrite_links(page: &[u8], proxied: &ProxyRequest, host: &str) -> Option<Vec<u8>> {
    // The prefix comes from the request, and must not end an attribute value.
    let prefix = proxied.prefix.replace('"', "%22").replace('\'', "%27");
    let proxied = ProxyRequest {
        prefix,
        ..proxied.clone()
    };

    let mut scanner = Scanner { page, offset: 0 };
    let mut out = Vec::with_capacity(page.len());
    let mut copied_until = 0;
    while let Some(element) = scanner.next_start_tag() {
        while let Some((attribute, value)) = scanner.next_attribute() {
            let is_url = URL_ATTRIBUTES.iter().any(|(name, elements)| {
                is_one_of(attribute, &[name]) && is_one_of(element, elements)
            });
            if is_url && let Ok(url) = std::str::from_utf8(&page[value.clone()]) {
                out.extend_from_slice(&page[copied_until..value.start]);
                out.extend_from_slice(rewrite_location(url, &proxied, host).as_bytes());
                copied_until = value.end;
            }
            if out.len() > MAX_PAGE_BYTES {
                return None;
            }
        }
        if is_one_of(element, RAW_TEXT) {
            scanner.skip_past(&[b"</", element].concat());
        }
    }

    out.extend_from_slice(&page[copied_until..]);
    if page.len() > MAX_PAGE_BYTES || out.len() > MAX_PAGE_BYTES {
        return None;
    }
    Some(out)
}

fn is_one_of(name: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

// === impl Scanner ===

impl<'a> Scanner<'a> {
    /// Advances past the name of the next start tag, and returns it.
    fn next_start_tag(&mut self) -> Option<&'a [u8]> {
        loop {
            self.skip_past(b"<");
            if self.peek()?.is_ascii_alphabetic() {
                return Some(&self.page[self.take_word(b"/>")]);
            }
            if self.page[self.offset..].starts_with(b"!--") {
                self.skip_past(b"-->");
            }
        }
    }

    /// Returns the name of the next attribute and the position of its value; `None` at the end of
    /// the tag.
    fn next_attribute(&mut self) -> Option<(&'a [u8], Range<usize>)> {
        self.take_while(|byte| byte.is_ascii_whitespace() || byte == b'/');
        if self.peek()? == b'>' {
            return None;
        }

        let name = &self.page[self.take_word(b"=/>")];
        self.take_while(|byte| byte.is_ascii_whitespace());
        if self.peek()? != b'=' {
            return Some((name, self.offset..self.offset));
        }

        self.offset += 1;
        self.take_while(|byte| byte.is_ascii_whitespace());
        let quote @ (b'"' | b'\'') = self.peek()? else {
            return Some((name, self.take_word(b">")));
        };
        self.offset += 1;
        let value = self.take_while(|byte| byte != quote);
        self.skip_past(&[quote]);
        Some((name, value))
    }

    fn peek(&self) -> Option<u8> {
        self.page.get(self.offset).copied()
    }

    /// Advances to the next white space or one of `ends`.
    fn take_word(&mut self, ends: &[u8]) -> Range<usize> {
        self.take_while(|byte| !byte.is_ascii_whitespace() && !ends.contains(&byte))
    }

    fn take_while(&mut self, matches: impl Fn(u8) -> bool) -> Range<usize> {
        let start = self.offset;
        self.offset += self.page[start..]
            .iter()
            .take_while(|byte| matches(**byte))
            .count();
        start..self.offset
    }

    /// Advances past the next occurrence of `text`, ignoring case, or to the end of the page.
    fn skip_past(&mut self, text: &[u8]) {
        let distance = self.page[self.offset..]
            .windows(text.len())
            .position(|part| part.eq_ignore_ascii_case(text));
        self.offset = match distance {
            Some(distance) => self.offset + distance + text.len(),
            None => self.page.len(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan_types::connect_plan::ProxyBackend;

    fn rewrite(page: &str, prefix: &str) -> Option<String> {
        let proxied = ProxyRequest {
            backend: ProxyBackend::Agent,
            target: "/".into(),
            prefix: prefix.into(),
        };
        String::from_utf8(rewrite_links(page.as_bytes(), &proxied, "server")?).ok()
    }

    #[test]
    fn only_absolute_links_get_the_prefix() {
        // `@` marks where the prefix is inserted.
        for case in [
            r#"<a href="@/x?a=1&amp;b">/x</a><A title='>' download HREF = '@/'><img/src=@/i.png>"#,
            r#"<a href="x"><a href="//other/x"><a href><a = src="/x"><p href="/x"> 1 < a href="/x""#,
            r#"<!-- <a href="/x"> --><script src="@/s">'<a href="/x">'</SCRIPT><link href="@/c"/>"#,
        ] {
            let page = case.replace('@', "");
            assert_eq!(rewrite(&page, "/p"), Some(case.replace('@', "/p")));
            for end in 0..page.len() {
                assert_eq!(rewrite(&page[..end], "").as_deref(), Some(&page[..end]));
            }
        }
    }

    #[test]
    fn growth_is_limited() {
        assert_eq!(
            rewrite(&"<a href=/x>".repeat(100), &"/".repeat(MAX_PAGE_BYTES / 64)),
            None
        );
    }
}
