//! `COPY` and `ADD`.

use dockerfile_core::{Expander, Heredoc, IgnoreRules, Instruction};
use oci::Digest;
use percent_encoding::percent_decode_str;

use super::run::heredoc_file_name;
use super::{Operation, check_from};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::paths;
use crate::stage_builder::StageBuilder;
use crate::step::{Action, CopyFiles, CopySource};

pub(super) const ADD_FLAGS: &[&str] = &[
    "checksum",
    "chmod",
    "chown",
    "exclude",
    "keep-git-dir",
    "link",
    "unpack",
];
pub(super) const COPY_FLAGS: &[&str] = &["chmod", "chown", "exclude", "from", "link", "parents"];

/// Maximum number of sources of an instruction.
const MAX_SOURCES: usize = 1000;

/// Name of a download whose URL has no path.
const UNNAMED_DOWNLOAD: &str = "__unnamed__";

/// `COPY` or `ADD`, before its variables are expanded. Flags that are not present are empty.
struct CopyInstruction {
    is_add: bool,
    paths: Vec<String>,
    heredocs: Vec<Heredoc>,
    destination: String,
    from: String,
    chown: String,
    chmod: String,
    checksum: String,
    exclude: Vec<String>,
    link: bool,
    parents: bool,
    keep_git_dir: bool,
    unpack: Option<bool>,
}

pub(super) fn parse(instruction: &Instruction, flags: &Flags<'_>) -> Result<Operation, PlanError> {
    let keyword = &instruction.keyword;
    let mut sources = instruction.list()?;
    let destination = match sources.pop() {
        Some(destination) if !sources.is_empty() => destination,
        _ => {
            refuse!("{keyword} needs at least one source, and a destination");
        }
    };
    if sources.len() > MAX_SOURCES {
        refuse!(
            "{keyword} has more than {MAX_SOURCES} sources; copy their directory, or use wildcards"
        );
    }
    let has_heredocs = !instruction.heredocs.is_empty();
    let (operators, paths): (Vec<_>, _) = sources
        .into_iter()
        .partition(|source| has_heredocs && Heredoc::from_word(source).is_some());
    if operators.len() != instruction.heredocs.len() {
        refuse!(
            "a heredoc of {keyword} must be a source, and be written without spaces: {keyword} <<EOF DESTINATION"
        );
    }
    let copy = CopyInstruction {
        is_add: keyword == "ADD",
        paths,
        heredocs: instruction.heredocs.clone(),
        destination,
        from: flags.value("from")?,
        chown: flags.value("chown")?,
        chmod: flags.value("chmod")?,
        checksum: flags.value("checksum")?,
        exclude: flags.values("exclude")?,
        link: flags.boolean("link")?.unwrap_or(false),
        parents: flags.boolean("parents")?.unwrap_or(false),
        keep_git_dir: flags.boolean("keep-git-dir")?.unwrap_or(false),
        unpack: flags.boolean("unpack")?,
    };
    check_from(&copy.from)?;
    IgnoreRules::new(&copy.exclude)
        .map_err(|error| PlanError::new(format!("cannot use --exclude: {error}")))?;
    let reads = if copy.from.is_empty() {
        Vec::new()
    } else {
        vec![copy.from.clone()]
    };
    Ok(Operation {
        reads,
        ..Operation::new(move |stage| copy.apply(stage))
    })
}

impl CopyInstruction {
    fn apply(&self, stage: &mut StageBuilder<'_, '_>) -> Result<(), PlanError> {
        if self.keep_git_dir {
            refuse!(
                "ADD --keep-git-dir is not supported, nor are Git repositories as sources; use RUN git clone"
            );
        }
        let mut sources = Vec::new();
        let mut words = Vec::new();
        for path in &self.paths {
            stage.begin_independent_part();
            let path = stage.expand(path)?;
            sources.push(self.source(&path, stage)?);
            words.push(path);
        }
        let is_one_download =
            matches!(sources[..], [CopySource::Url { .. }]) && self.heredocs.is_empty();
        if !self.checksum.is_empty() && !is_one_download {
            refuse!("ADD --checksum needs exactly one source, which is an HTTP or HTTPS URL");
        }
        for heredoc in &self.heredocs {
            let text = heredoc.text();
            let content = if heredoc.expand {
                stage.expand_with(&text, Expander::heredoc)?
            } else {
                text
            };
            sources.push(CopySource::Inline {
                name: heredoc_file_name(heredoc)?,
                content,
            });
            words.push(format!("<<{}", heredoc.name));
        }

        stage.begin_independent_part();
        let chmod = Some(stage.expand(&self.chmod)?).filter(|chmod| !chmod.is_empty());
        let parsed_chmod = chmod.as_deref().map(str::parse).transpose()?;
        let chown = Some(stage.expand(&self.chown)?).filter(|chown| !chown.is_empty());
        let written = stage.expand(&self.destination)?;
        let mut destination = stage.resolve(&written);
        if destination != "/" && matches!(written.rsplit('/').next(), Some("" | "." | "..")) {
            destination.push('/');
        }

        let mut created_by = if self.is_add { "ADD" } else { "COPY" }.to_owned();
        created_by.extend(self.parents.then_some(" --parents"));
        created_by.extend(chown.iter().flat_map(|chown| [" --chown=", chown]));
        created_by.extend(chmod.iter().flat_map(|chmod| [" --chmod=", chmod]));
        created_by.push_str(&format!(" {} {written} # buildkit", words.join(" ")));
        let copy = CopyFiles {
            from: stage.source(&self.from),
            sources,
            destination,
            chown,
            // BuildKit does not link with `--chmod` either.
            link: self.link && chmod.is_none(),
            chmod: parsed_chmod,
            exclude: self.exclude.clone(),
            parents: self.parents,
        };
        stage.add_step(&stage.describe(&[]), Action::Copy(copy), created_by)
    }

    fn source(
        &self,
        path: &str,
        stage: &mut StageBuilder<'_, '_>,
    ) -> Result<CopySource, PlanError> {
        let url_path = http_path(path);
        if is_git_address(path) || url_path.is_some_and(|path| path.ends_with(".git")) {
            refuse!(
                "Git repositories are not supported as sources: {path}; use RUN git clone, or ADD the URL of an archive"
            );
        }
        let Some(url_path) = url_path else {
            return Ok(CopySource::Path {
                pattern: path.to_owned(),
                unpack: self.unpack.unwrap_or(self.is_add),
            });
        };
        if !self.is_add {
            refuse!("COPY cannot download {path}; use ADD");
        }
        let checksum = match stage.expand(&self.checksum)?.as_str() {
            "" => None,
            text => match text.parse::<Digest>() {
                Ok(digest) => Some(digest),
                Err(_) => refuse!(
                    "invalid --checksum={text}: expected sha256: and 64 hexadecimal digits in lower case"
                ),
            },
        };
        let name = paths::file_name(&percent_decode_str(url_path).decode_utf8_lossy());
        let name = name.unwrap_or_else(|| UNNAMED_DOWNLOAD.to_owned());
        Ok(CopySource::Url {
            url: path.to_owned(),
            name,
            checksum,
            unpack: self.unpack.unwrap_or(false),
        })
    }
}

/// Returns the path of an HTTP or HTTPS URL. `None` for any other source.
fn http_path(source: &str) -> Option<&str> {
    let rest = source
        .strip_prefix("https://")
        .or(source.strip_prefix("http://"))?;
    Some(
        rest.split(['?', '#'])
            .next()?
            .split_once('/')
            .map_or("", |(_, path)| path),
    )
}

/// Returns whether a source has a scheme that only Git uses, or the form `USER@HOST:PATH`.
fn is_git_address(source: &str) -> bool {
    let is_name = |text: &str| {
        !text.is_empty()
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let login = source
        .split_once(':')
        .and_then(|(login, _)| login.split_once('@'));
    source.starts_with("git://")
        || source.starts_with("ssh://")
        || login.is_some_and(|(user, host)| is_name(user) && is_name(host))
}
