//! Errors in Dockerfiles, in variable expansions and in patterns.

/// Error in the syntax of a Dockerfile, with its line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {kind}")]
pub struct ParseError {
    /// First line of the instruction, counted from 1.
    pub line: u32,
    /// Kind of the syntax error.
    pub kind: SyntaxError,
}

/// Error in the syntax of a Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// The file exceeds this number of bytes.
    #[error(
        "the Dockerfile is larger than {0} bytes; move scripts and data to files of the build context"
    )]
    TooLarge(usize),
    /// A line that is not a comment is in another encoding.
    #[error("the line is not valid UTF-8; save the Dockerfile as UTF-8")]
    NotUtf8,
    /// The file has only comments and empty lines.
    #[error("the Dockerfile has no instructions; start it with FROM")]
    NoInstructions,
    /// The parser directive with this name occurs twice.
    #[error("only one {0} parser directive can be used")]
    DuplicateDirective(String),
    /// The directive `escape` has this value.
    #[error("invalid escape token {0:?}: must be ` or \\")]
    InvalidEscape(String),
    /// The heredoc with this name does not end.
    #[error("unterminated heredoc: end it with a line that has only {0:?}")]
    UnterminatedHeredoc(String),
    /// A JSON array has an element that is not a string.
    #[error(
        "a JSON array of arguments may contain only strings; put each element in double quotes"
    )]
    NotStrings,
    /// The instruction with this keyword has a name without a value.
    #[error("{0} needs a name and a value: write {0} name=value")]
    MissingValue(String),
    /// This word follows a `name=value` pair, and is not one itself.
    #[error("cannot find = in {0:?}: write name=value, and quote values that contain spaces")]
    MissingEquals(String),
    /// `ONBUILD` has no arguments.
    #[error("ONBUILD needs an instruction as its argument")]
    MissingTrigger,
}

/// Error in the expansion of variables.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpandError {
    /// The text ends before this closing quote, brace or slash.
    #[error("unexpected end of the text while looking for the matching {0}")]
    Unterminated(char),
    /// `${` is not followed by a name.
    #[error("bad substitution: a variable name must follow ${{")]
    MissingName,
    /// This text follows the name in `${…}`.
    #[error(
        "unsupported modifier {0:?} in a substitution; use one of :- - :+ + :? ? # ## % %% / //"
    )]
    UnsupportedModifier(String),
    /// The variable in `${name?message}` or `${name:?message}` has no value.
    #[error("{name}: {message}")]
    Required {
        /// Name of the variable.
        name: String,
        /// Message of the Dockerfile, or a default.
        message: String,
    },
    /// This pattern escapes a character that is not special.
    #[error(
        "invalid pattern {0:?} in a substitution: a backslash may precede only * ? \\ / and }}"
    )]
    InvalidPattern(String),
    /// Substitutions are nested deeper than this.
    #[error("substitutions are nested more than {0} levels deep")]
    TooDeep(usize),
    /// The result exceeds this number of bytes.
    #[error("the text is longer than {0} bytes after its variables are expanded")]
    TooLong(usize),
    /// The budget of the [`Expander`](crate::Expander) is used up.
    #[error(
        "expanding the variables of this Dockerfile takes too long; use shorter values or simpler patterns"
    )]
    TooExpensive,
}

/// Error in a pattern for paths.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// A pattern is malformed.
    #[error("invalid pattern {pattern:?}: {reason}")]
    Invalid {
        /// The pattern.
        pattern: String,
        /// Reason why it is invalid.
        reason: &'static str,
    },
    /// The patterns exceed this number of bytes.
    #[error(
        "the patterns are longer than {0} bytes; use directories or wildcards instead of listing files"
    )]
    TooLarge(usize),
}
