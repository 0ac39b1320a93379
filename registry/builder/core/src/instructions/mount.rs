//! `RUN --mount`.

use std::collections::BTreeMap;

use formats::units::parse_size;

use super::check_from;
use crate::chmod::parse_octal;
use crate::error::{PlanError, refuse};
use crate::paths;
use crate::stage_builder::StageBuilder;
use crate::step::{CacheMount, Mount, MountKind, Run, SecretVariable, Sharing};

/// Options of mounts of any type, by their main names.
const OPTIONS: [&str; 13] = [
    "env", "from", "gid", "id", "mode", "required", "ro", "rw", "sharing", "size", "source",
    "target", "uid",
];

/// Options that BuildKit accepts for types that have no use for them.
const TOLERATED_OPTIONS: [&str; 6] = ["env", "from", "id", "ro", "rw", "source"];

/// Value of one `--mount`, before its variables are expanded.
pub(super) struct MountFlag {
    kind: String,
    options: BTreeMap<&'static str, String>,
}

/// Options of a mount that have not been read yet.
struct Options<'s, 'a, 'b> {
    stage: &'s mut StageBuilder<'a, 'b>,
    unread: BTreeMap<&'static str, String>,
}

// === impl MountFlag ===

impl MountFlag {
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        let mut mount = Self {
            kind: "bind".to_owned(),
            options: BTreeMap::new(),
        };
        for field in split_csv(text)? {
            let (name, value) = field
                .split_once('=')
                .map_or((field.as_str(), None), |(name, value)| (name, Some(value)));
            let name = match name.to_ascii_lowercase().as_str() {
                "type" => "type",
                "src" => "source",
                "dst" | "destination" => "target",
                "readonly" => "ro",
                "readwrite" => "rw",
                other => match OPTIONS.into_iter().find(|option| *option == other) {
                    Some(option) => option,
                    None => {
                        refuse!(
                            "unknown option {name:?} of --mount: expected type, {}",
                            OPTIONS.join(", ")
                        )
                    }
                },
            };
            let value = match value {
                Some(value) => value.to_owned(),
                None if ["required", "ro", "rw"].contains(&name) => "true".to_owned(),
                None => refuse!("the option {name} of --mount needs a value: write {name}=VALUE"),
            };
            if name == "ro" || name == "rw" {
                mount
                    .options
                    .retain(|option, _| *option != "ro" && *option != "rw");
            }
            if name == "type" {
                mount.kind = value;
            } else {
                mount.options.insert(name, value);
            }
        }
        check_from(mount.from().unwrap_or_default())?;
        Ok(mount)
    }

    /// Returns the stage or image that the mount reads.
    pub fn from(&self) -> Option<&str> {
        self.options
            .get("from")
            .map(String::as_str)
            .filter(|from| !from.is_empty())
    }

    pub fn add_to(&self, run: &mut Run, stage: &mut StageBuilder<'_, '_>) -> Result<(), PlanError> {
        let kind = stage.expand(&self.kind)?.to_ascii_lowercase();
        let mut options = Options {
            stage,
            unread: self.options.clone(),
        };
        let mount = match kind.as_str() {
            "bind" => Some(options.bind()?),
            "cache" => Some(options.cache()?),
            "secret" => options.secret(&mut run.secret_env)?,
            "tmpfs" => Some(options.tmpfs()?),
            "ssh" => options.ssh()?,
            _ => refuse!("unknown type {kind:?} of --mount: expected bind, cache, secret or tmpfs"),
        };
        run.mounts.extend(mount);
        options.stage.begin_independent_part();
        for name in options.unread.keys() {
            if !TOLERATED_OPTIONS.contains(name) || (*name == "from" && kind == "secret") {
                refuse!("--mount=type={kind} has no option {name}");
            }
            options.stage.warn(&format!(
                "the option {name} has no effect on --mount=type={kind}"
            ));
        }
        Ok(())
    }
}

// === impl Options ===

impl Options<'_, '_, '_> {
    fn bind(&mut self) -> Result<Mount, PlanError> {
        let from = self.unread.remove("from").unwrap_or_default();
        let kind = MountKind::Bind {
            from: self.stage.source(&from),
            path: paths::resolve("/", &self.text("source")?.unwrap_or_default()),
            read_only: self.read_only()?.unwrap_or(true),
        };
        Ok(Mount {
            target: self.target()?,
            kind,
        })
    }

    fn cache(&mut self) -> Result<Mount, PlanError> {
        let sharing = self.parsed("sharing", "shared, private or locked", |text| {
            text.parse::<Sharing>().ok()
        })?;
        let (uid, gid, mode) = self.owner_and_mode(0o755)?;
        let from = self.unread.remove("from").unwrap_or_default();
        let source = paths::resolve("/", &self.text("source")?.unwrap_or_default());
        if from.is_empty() && source != "/" {
            refuse!("the option source of --mount=type=cache needs the option from");
        }
        let target = self.target()?;
        let id = self.text("id")?.unwrap_or_else(|| target.clone());
        let mut id = format!("{id:?} {uid}:{gid} {mode:o}");
        if !from.is_empty() {
            id.push_str(&format!(" {from:?} {source:?}"));
        }
        self.stage.shared.charge(id.len())?;
        let seed = (!from.is_empty()).then(|| (self.stage.source(&from), source));
        let read_only = self.read_only()?.unwrap_or(false);
        let cache = CacheMount {
            id,
            sharing: sharing.unwrap_or_default(),
            read_only,
            uid,
            gid,
            mode,
            seed,
        };
        Ok(Mount {
            target,
            kind: MountKind::Cache(cache),
        })
    }

    /// Returns `None` if the secret is only a variable.
    fn secret(&mut self, variables: &mut Vec<SecretVariable>) -> Result<Option<Mount>, PlanError> {
        let required = self.boolean("required")?.unwrap_or(false);
        let mut target = None;
        let id = match (self.text("id")?, self.text("source")?) {
            (Some(_), Some(_)) => refuse!("--mount=type=secret has both id and source; remove one"),
            (Some(id), None) | (None, Some(id)) => id,
            (None, None) => {
                target = self.text("target")?;
                let id = target.as_deref().and_then(paths::file_name);
                id.ok_or_else(|| {
                    PlanError::new("--mount=type=secret needs the option id or target")
                })?
            }
        };
        self.stage.shared.unused_secrets.remove(&id);
        if required && !self.stage.shared.options.secret_ids.contains(&id) {
            refuse!("the secret {id:?} is required; pass it with --secret id={id},src=FILE");
        }
        let target = target.or(self.text("target")?);
        let (uid, gid, mode) = self.owner_and_mode(0o400)?;
        if self.read_only()? == Some(false) {
            self.stage.warn("secrets are always mounted read-only");
        }
        let is_variable = self.unread.contains_key("env");
        if is_variable {
            let name = self.text("env")?.unwrap_or_else(|| id.clone());
            if name.contains('=') {
                refuse!("the name of the variable {name:?} contains =");
            }
            variables.push(SecretVariable {
                name,
                id: id.clone(),
            });
        }
        let target = match target {
            Some(target) => self.resolve_target(&target)?,
            None if is_variable => return Ok(None),
            None => match paths::file_name(&id) {
                Some(name) => format!("/run/secrets/{name}"),
                None => {
                    refuse!(
                        "the secret {id:?} needs the option target, because its ID is not a file name"
                    )
                }
            },
        };
        Ok(Some(Mount {
            target,
            kind: MountKind::Secret { id, uid, gid, mode },
        }))
    }

    /// Mounts nothing, as BuildKit does in a build without `--ssh`.
    fn ssh(&mut self) -> Result<Option<Mount>, PlanError> {
        let remedy = "mount the key with --mount=type=secret";
        if self.boolean("required")? == Some(true) {
            refuse!("RUN --mount=type=ssh is not supported; {remedy}");
        }

        self.unread.clear();
        self.stage.warn(&format!(
            "the command gets no SSH agent; if it needs one, {remedy}"
        ));
        Ok(None)
    }

    fn tmpfs(&mut self) -> Result<Mount, PlanError> {
        if self.read_only()? == Some(true) {
            refuse!("a read-only --mount=type=tmpfs is not supported");
        }
        let size = self
            .parsed("size", "a size such as 64m", parse_size)?
            .filter(|size| *size > 0);
        Ok(Mount {
            target: self.target()?,
            kind: MountKind::Tmpfs { size },
        })
    }

    fn target(&mut self) -> Result<String, PlanError> {
        match self.text("target")? {
            Some(target) => self.resolve_target(&target),
            None => refuse!("--mount needs the option target"),
        }
    }

    fn resolve_target(&mut self, written: &str) -> Result<String, PlanError> {
        let target = self.stage.resolve(written);
        if target == "/" {
            refuse!(
                "the target {written:?} of --mount is the root directory; choose another, or set WORKDIR"
            );
        }
        Ok(target)
    }

    fn owner_and_mode(&mut self, default_mode: u32) -> Result<(u32, u32, u32), PlanError> {
        let uid = self.parsed("uid", "a number", |text| text.parse().ok())?;
        let gid = self.parsed("gid", "a number", |text| text.parse().ok())?;
        let mode = self.parsed("mode", "an octal mode up to 7777", parse_octal)?;
        Ok((
            uid.unwrap_or(0),
            gid.unwrap_or(0),
            mode.unwrap_or(default_mode),
        ))
    }

    fn read_only(&mut self) -> Result<Option<bool>, PlanError> {
        Ok(self
            .boolean("ro")?
            .or(self.boolean("rw")?.map(|is_writable| !is_writable)))
    }

    fn boolean(&mut self, name: &str) -> Result<Option<bool>, PlanError> {
        self.parsed(name, "true or false", |text| {
            match text.to_ascii_lowercase().as_str() {
                "true" | "t" | "1" => Some(true),
                "false" | "f" | "0" => Some(false),
                _ => None,
            }
        })
    }

    fn parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, PlanError> {
        let Some(written) = self.unread.remove(name) else {
            return Ok(None);
        };
        let text = self.stage.expand(&written)?;
        match parse(&text) {
            Some(value) => Ok(Some(value)),
            None => refuse!("invalid option {name}={text} of --mount: expected {expected}"),
        }
    }

    /// Returns the expanded value of an option, unless it is missing or empty.
    fn text(&mut self, name: &str) -> Result<Option<String>, PlanError> {
        let text = self
            .unread
            .remove(name)
            .map(|written| self.stage.expand(&written))
            .transpose()?;
        Ok(text.filter(|text| !text.is_empty()))
    }
}

/// Splits a line of CSV (RFC 4180): a field in double quotes can contain commas, and doubled quotes.
fn split_csv(text: &str) -> Result<Vec<String>, PlanError> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut is_quoted = false;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if is_quoted && chars.next_if_eq(&'"').is_some() => field.push('"'),
            '"' if is_quoted || field.is_empty() => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }
    if is_quoted {
        refuse!("a quote in --mount={text} is not closed");
    }
    fields.push(field);
    Ok(fields)
}
