//! Rules that exclude files: the patterns of `.dockerignore` and of `COPY --exclude`.

use crate::error::PatternError;
use crate::pattern::Pattern;
use crate::wildcard::compile;

/// Maximum size of a `.dockerignore` file, or of a list of patterns, in bytes.
pub const MAX_IGNORE_SIZE: usize = 1 << 20;

/// Patterns of excluded paths.
///
/// A pattern is a [`Wildcard`](crate::Wildcard) in which `**` matches any number of directories. Unlike in Git, it is
/// always relative to the root. It also applies to everything in a directory that it matches. A pattern that begins
/// with `!` is an exception. The last pattern that applies to a path decides.
///
/// Paths are relative to the root, are separated by `/`, and have no empty, `.` or `..` components. The root itself
/// (empty or `.`) is never excluded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IgnoreRules {
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    pattern: Pattern,
    is_exception: bool,
}

impl IgnoreRules {
    /// Parses a `.dockerignore` file: one pattern per line, and comments with `#` in the first column. A leading `/`
    /// has no effect.
    ///
    /// # Errors
    /// If the file is too large, or a pattern is invalid.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        if text.len() > MAX_IGNORE_SIZE {
            return Err(PatternError::TooLarge(MAX_IGNORE_SIZE));
        }
        let lines = text
            .strip_prefix('\u{feff}')
            .unwrap_or(text)
            .lines()
            .filter(|line| !line.starts_with('#'));
        let rules = lines.filter_map(|line| Rule::new(line, true).transpose());
        Ok(Self {
            rules: rules.collect::<Result<_, _>>()?,
        })
    }

    /// Compiles the patterns of `COPY --exclude`. As in BuildKit, one with a leading `/` matches nothing.
    ///
    /// # Errors
    /// If the patterns are too long, or one is invalid.
    pub fn new(patterns: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, PatternError> {
        let mut rules = Vec::new();
        let mut size = 0;
        for pattern in patterns {
            size += pattern.as_ref().len();
            if size > MAX_IGNORE_SIZE {
                return Err(PatternError::TooLarge(MAX_IGNORE_SIZE));
            }
            rules.extend(Rule::new(pattern.as_ref(), false)?);
        }
        Ok(Self { rules })
    }

    /// Returns whether a path is excluded. An excluded directory can contain files that are not, and must then be
    /// created for them: see [`can_skip`](Self::can_skip).
    pub fn is_excluded(&self, path: impl AsRef<[u8]>) -> bool {
        self.excluded_by(path.as_ref()).is_some()
    }

    /// Returns whether a directory and everything that it may contain is excluded, so that it need not be read.
    pub fn can_skip(&self, directory: impl AsRef<[u8]>) -> bool {
        let Some(index) = self.excluded_by(directory.as_ref()) else {
            return false;
        };
        let prefix = [directory.as_ref(), b"/"].concat();
        !self.rules[index..]
            .iter()
            .any(|rule| rule.is_exception && rule.pattern.may_match_after(&prefix))
    }

    /// Returns the index of the last rule that applies to a path, unless it is an exception.
    fn excluded_by(&self, path: &[u8]) -> Option<usize> {
        if matches!(path, b"" | b".") {
            return None;
        }
        let ends_component = |length: usize| path.get(length).is_none_or(|next| *next == b'/');
        let applies = |rule: &Rule| rule.pattern.prefixes(path).into_iter().any(ends_component);
        self.rules
            .iter()
            .rposition(applies)
            .filter(|index| !self.rules[*index].is_exception)
    }
}

impl Rule {
    /// Compiles a pattern, unless it is blank.
    fn new(text: &str, is_in_file: bool) -> Result<Option<Self>, PatternError> {
        let text = text.trim();
        let (is_exception, path) = text
            .strip_prefix('!')
            .map_or((false, text), |path| (true, path));
        let cleaned = clean_path(if is_in_file { path.trim_start() } else { path });
        if is_exception && (path.is_empty() || cleaned == "/") {
            let reason = "a path must follow the exclamation mark";
            return Err(PatternError::Invalid {
                pattern: text.into(),
                reason,
            });
        }
        if path.is_empty() {
            return Ok(None);
        }
        let path = if is_in_file {
            cleaned.trim_start_matches('/')
        } else {
            &cleaned
        };
        Ok(Some(Self {
            pattern: compile(path, true)?,
            is_exception,
        }))
    }
}

/// Removes empty and `.` components and resolves `..`, without looking at files.
pub fn clean_path(path: &str) -> String {
    let is_absolute = path.starts_with('/');
    let mut components = Vec::new();
    for component in path.split('/') {
        match component {
            "" | "." => {}
            ".." if is_absolute || components.last().is_some_and(|last| *last != "..") => {
                components.pop();
            }
            _ => components.push(component),
        }
    }
    format!(
        "{}{}",
        if is_absolute { "/" } else { "" },
        components.join("/")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(file: &str, excluded: &[&str], included: &[&str]) {
        let rules = IgnoreRules::parse(file).unwrap();
        for path in excluded.iter().chain(included) {
            assert_eq!(
                rules.is_excluded(path),
                excluded.contains(path),
                "{file:?} {path}"
            );
        }
    }

    #[test]
    fn patterns_are_relative_to_the_root() {
        check(
            "target",
            &["target", "target/a/b"],
            &["targets", "a/target"],
        );
        check(
            "*.log\n*/tmp?",
            &["a.log", "a.log/b", "a/tmp1/c"],
            &["a/b.log", "tmp1", "a/b/tmp1"],
        );
        check("*", &["a", ".git/a"], &["", "."]);
    }

    #[test]
    fn double_stars() {
        check("**/cache", &["cache", "a/b/cache/c"], &["a/xcache"]);
        check("a/**/*.o", &["a/x.o", "a/b/c/x.o"], &["x.o", "ab/x.o"]);
        check("a/**", &["a/b", "a/b/c"], &["a"]);
        check("**.log", &["a.log", "a/b.log"], &["a.logs"]);
    }

    #[test]
    fn the_last_rule_decides() {
        check(
            "*.md\n!README*.md\nREADME-secret.md",
            &["a.md", "README-secret.md"],
            &["README.md"],
        );
        check("*\n!src\nsrc/gen", &["a", "src/gen/a"], &["src", "src/a"]);
        check("a\n!a/b\na", &["a/b"], &[]);
    }

    #[test]
    fn file_syntax() {
        let file = "\u{feff}# a\r\n\r\n /b/ \r\n./c//d/../e\n! /b/f\n #g\n.\n/\n../h";
        check(file, &["b", "c/e", "#g"], &["# a", "b/f", "c/d", "h"]);
        assert!(IgnoreRules::parse("# a\n\n").unwrap().rules.is_empty());
        for file in [
            "!",
            "!/",
            "a\n[b",
            "[z-a]",
            &"#".repeat(MAX_IGNORE_SIZE + 1),
        ] {
            assert!(IgnoreRules::parse(file).is_err());
        }
    }

    #[test]
    fn flags_have_no_comments_and_no_root() {
        let rules = IgnoreRules::new(["#*", "./a/", "/b", ""]).unwrap();
        assert_eq!(
            ["#x", "a/x", "b"].map(|path| rules.is_excluded(path)),
            [true, true, false]
        );
    }

    #[test]
    fn directories_are_skipped_unless_an_exception_can_apply() {
        let can_skip = |file, directory| IgnoreRules::parse(file).unwrap().can_skip(directory);
        for file in [
            "a",
            "*\n!ab/c",
            "a\n!*.md",
            "a\n!b/**",
            "!a/b\na",
            "*\n!**/b\na",
        ] {
            assert!(can_skip(file, "a"), "{file:?}");
        }
        for file in [
            "b",
            "a\n!a/b",
            "a\n!*/b",
            "a\n!?/*",
            "a\n!**/b",
            "a\n!**.md",
            "a\n!a/**",
            "a\n!a",
        ] {
            assert!(!can_skip(file, "a"), "{file:?}");
        }
    }

    #[test]
    fn many_double_stars_do_not_backtrack() {
        check(
            &format!("{}b", "**/a/".repeat(100)),
            &[],
            &[&format!("{}c", "a/".repeat(300))],
        );
    }
}
