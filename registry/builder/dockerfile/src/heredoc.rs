//! Heredocs: texts that follow `RUN`, `COPY` and `ADD`, such as the lines after `<<EOF`.

use crate::expand::{Quoting, split_unexpanded};

/// Heredoc of an instruction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heredoc {
    /// Delimiter without quotes. `COPY` and `ADD` use it as the name of the file.
    pub name: String,
    /// Whether variables in the content are expanded, which is the case unless the delimiter has quotes.
    pub expand: bool,
    /// Whether the operator is `<<-`, which removes tabs at the start of each line.
    pub strip_tabs: bool,
    /// Lines before the delimiter as they are written, with their line ends and leading tabs.
    pub content: String,
}

impl Heredoc {
    /// Returns the heredoc, without content, that a word such as `<<EOF` or `3<<-"EOF"` opens.
    pub fn from_word(word: &str) -> Option<Self> {
        let operator = word.trim_start_matches(|c: char| c.is_ascii_digit());
        let rest = operator
            .strip_prefix("<<")
            .filter(|rest| !rest.contains('<'))?;
        let (strip_tabs, delimiter) = rest
            .strip_prefix('-')
            .map_or((false, rest), |rest| (true, rest));
        let only_word =
            |quoting| <[String; 1]>::try_from(split_unexpanded(delimiter, quoting).ok()?).ok();
        let [name] = only_word(Quoting::Remove)?;
        let [quoted] = only_word(Quoting::KeepQuotes)?;
        let expand = name == quoted;
        Some(Self {
            name,
            expand,
            strip_tabs,
            content: String::new(),
        })
    }

    /// Returns the content, without leading tabs if the operator is `<<-`.
    pub fn text(&self) -> String {
        self.content
            .split_inclusive('\n')
            .map(|line| self.strip(line))
            .collect()
    }

    /// Returns the heredocs that a line opens. A line that cannot be split into words has none: it may be valid for the
    /// shell that runs it.
    pub(crate) fn opened_by(line: &str) -> Vec<Self> {
        if !line.contains("<<") {
            return Vec::new();
        }
        let words = split_unexpanded(line, Quoting::KeepAll).unwrap_or_default();
        words
            .iter()
            .filter_map(|word| Self::from_word(word))
            .collect()
    }

    /// Returns whether a line, with its line end, is the delimiter.
    pub(crate) fn ends_at(&self, line: &str) -> bool {
        self.strip(line).trim_end_matches(['\r', '\n']) == self.name
    }

    fn strip<'a>(&self, line: &'a str) -> &'a str {
        if self.strip_tabs {
            line.trim_start_matches('\t')
        } else {
            line
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators() {
        let check = |word, expected: Option<(&str, bool, bool)>| {
            let heredoc = Heredoc::from_word(word);
            let actual = heredoc
                .as_ref()
                .map(|it| (it.name.as_str(), it.expand, it.strip_tabs));
            assert_eq!(actual, expected, "{word}");
        };
        check("<<END", Some(("END", true, false)));
        check("<< END", Some(("END", true, false)));
        check("4<<-'the end'", Some(("the end", false, true)));
        check("<<E\"N\"D", Some(("END", false, false)));
        check("<<$name", Some(("$name", true, false)));
        for word in ["<<", "<<-", "<<<text", "a<<b", "<END", "<<''", "<<'open"] {
            check(word, None);
        }
    }

    #[test]
    fn quoted_and_escaped_operators_open_nothing() {
        let names = |line| Vec::from_iter(Heredoc::opened_by(line).into_iter().map(|it| it.name));
        assert_eq!(
            names(r#"RUN echo "<<A" '<<B' \<<C $((1<<2)) && cat <<D 3<< E >out"#),
            ["D", "E"]
        );
        assert!(names("RUN echo it's <<A").is_empty());
    }
}
