//! Files with variables: `.env`, `--env-file`, `env_file` and `label_file`.
//!
//! Errors do not quote the files, which usually hold passwords.

use std::path::{Path, PathBuf};

use crate::context::{Context, Variables};
use crate::error::{Diagnostic, Result};
use crate::interpolation::{Scopes, lookup, substitute};
use crate::node::{Location, NODE_SIZE};

/// Adds the variables of `files` that `variables` does not have. Later files override earlier ones.
pub(crate) fn add_files(
    cx: &mut Context<'_>,
    files: &[PathBuf],
    named_at: &Location,
    variables: &mut Variables,
) -> Result<()> {
    let mut found = Variables::new();
    for path in files {
        let text = cx.read(path, named_at)?;
        parse(cx, path, &text, &[variables], &mut found)?;
    }
    cx.apply_overrides(&mut found);
    found.append(variables);
    *variables = found;
    Ok(())
}

/// Returns the file `.env` of a directory, if there is one.
pub(crate) fn default_files(cx: &Context<'_>, directory: &Path) -> Vec<PathBuf> {
    let path = directory.join(".env");
    if cx.files.is_file(&path) {
        vec![path]
    } else {
        Vec::new()
    }
}

/// Adds the variables of a file to `found`. Its values can refer to `scopes`, and then to `found`.
pub(crate) fn parse(
    cx: &mut Context<'_>,
    path: &Path,
    text: &str,
    scopes: Scopes<'_>,
    found: &mut Variables,
) -> Result<()> {
    let mut location = Location {
        line: 1,
        ..cx.location(path)
    };
    let mut rest = text.trim_start();
    let mut counted = 0;
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        location.line += text[counted..start].matches('\n').count() as u32;
        counted = start;
        if rest.starts_with('#') {
            rest = split_line(rest).1.trim_start();
            continue;
        }

        let scopes = [scopes, &[&*found]].concat();
        let (name, after) = split_name(rest, &location)?;
        let (value, after) = match after.strip_prefix(['=', ':']) {
            Some(after) => {
                let (value, after) =
                    split_value(cx, after.trim_start_matches(is_blank), &scopes, &location)?;
                (Some(value), after)
            }
            None => (lookup(&scopes, name).map(str::to_owned), after),
        };

        cx.allocate(NODE_SIZE + value.as_ref().map_or(0, String::len), &location)?;
        found.extend(value.map(|value| (name.to_owned(), value)));
        rest = after.trim_start();
    }
    Ok(())
}

/// Like [`parse`], for `format: raw`, in which quotes and `$` have no meaning.
pub(crate) fn parse_raw(
    cx: &mut Context<'_>,
    path: &Path,
    text: &str,
    scopes: Scopes<'_>,
    found: &mut Variables,
) -> Result<()> {
    let file = cx.location(path);
    for (line, text) in (1..).zip(text.lines().map(str::trim_start)) {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }

        let location = Location {
            line,
            ..file.clone()
        };
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (text, lookup(scopes, text)),
        };
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(Diagnostic::new(
                &location,
                "the name is empty or has a space; write NAME=value",
            ));
        }
        cx.allocate(NODE_SIZE + value.map_or(0, str::len), &location)?;
        found.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    Ok(())
}

fn is_blank(character: char) -> bool {
    character.is_whitespace() && character != '\n'
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits a statement before its `=`, its `:` or its end.
fn split_name<'a>(text: &'a str, location: &Location) -> Result<(&'a str, &'a str)> {
    let exported = text
        .strip_prefix("export")
        .filter(|rest| rest.starts_with(is_blank));
    let text = exported.unwrap_or(text);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    match name
        .chars()
        .find(|character| !character.is_alphanumeric() && !"_.-[]".contains(*character))
    {
        Some(character) => {
            let message = format!(
                "a name cannot contain {character:?}; write NAME=value, or # before a comment"
            );
            Err(Diagnostic::new(location, message))
        }
        None => Ok((name, rest)),
    }
}

/// Returns the value at the start of `text`, and what follows it.
fn split_value<'a>(
    cx: &mut Context<'_>,
    text: &'a str,
    scopes: Scopes<'_>,
    location: &Location,
) -> Result<(String, &'a str)> {
    let mut characters = text.chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        let (line, rest) = split_line(text);
        let value = line
            .split_once(" #")
            .map_or(line, |(value, _comment)| value)
            .trim_end();
        return Ok((substitute(cx, value, scopes, location)?, rest));
    };

    let mut value = String::new();
    while let Some(character) = characters.next() {
        if character == quote {
            let value = if quote == '"' {
                substitute(cx, &value, scopes, location)?
            } else {
                value
            };
            return Ok((value, characters.as_str()));
        }
        if character != '\\' {
            value.push(character);
            continue;
        }
        match characters.next() {
            Some(escaped) if escaped == quote => value.push(quote),
            Some('$') if quote == '"' => value.push_str("$$"),
            Some('0') if quote == '"' && octal(characters.as_str()).is_some() => {
                value.extend(octal(characters.as_str()));
                characters.nth(2);
            }
            Some(escaped) => match unescape(escaped) {
                Some(character) if quote == '"' => value.push(character),
                _ => value.extend(['\\', escaped]),
            },
            None => {}
        }
    }
    Err(Diagnostic::new(
        location,
        format!("the value has no closing quote; add {quote}"),
    ))
}

/// Returns the character for the three octal digits at the start of `text`.
fn octal(text: &str) -> Option<char> {
    u8::from_str_radix(text.get(..3).filter(|digits| !digits.starts_with('+'))?, 8)
        .ok()
        .map(char::from)
}

fn unescape(character: char) -> Option<char> {
    match character {
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        '\\' => Some('\\'),
        _ => None,
    }
}
