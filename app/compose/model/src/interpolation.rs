//! Variables in values: `$NAME`, `${NAME}`, and `${NAME:-default}` with the operators `-`, `+` and
//! `?`.

use crate::context::{Context, MAX_DEPTH, Variables};
use crate::coolify::split_generated;
use crate::error::{Diagnostic, Result};
use crate::node::{Location, Node, Value};

/// Sets of variables. The first one that has a name wins.
pub(crate) type Scopes<'a> = &'a [&'a Variables];

pub(crate) fn lookup<'a>(scopes: Scopes<'a>, name: &str) -> Option<&'a str> {
    scopes
        .iter()
        .find_map(|scope| scope.get(name))
        .map(String::as_str)
}

/// Returns the names of all variables in a text, also of those in defaults.
pub(crate) fn names(text: &str) -> Vec<String> {
    let parts = text.split("$$").flat_map(|part| part.split('$').skip(1));
    let found = parts.map(|part| split_name(part.strip_prefix('{').unwrap_or(part)).0);
    found
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Replaces the variables in all strings of a document, except in keys. The values of environments
/// keep their templates.
pub(crate) fn interpolate(
    cx: &mut Context<'_>,
    root: &mut Node,
    variables: &Variables,
) -> Result<()> {
    for node in root.select("services.*.environment.*") {
        node.template = node
            .as_str()
            .filter(|text| text.contains('$'))
            .map(Into::into);
    }

    // Other extensions have an effect only through their aliases, which are copies.
    for (key, node) in root.entries_mut() {
        let has_effect = key == "x-orlop" || !key.starts_with("x-");
        interpolate_below(cx, node, variables, has_effect)?;
    }
    Ok(())
}

fn interpolate_below(
    cx: &mut Context<'_>,
    node: &mut Node,
    variables: &Variables,
    has_effect: bool,
) -> Result<()> {
    if let Value::String(text) = &mut node.value {
        let replace = if has_effect && node.template.is_none() {
            substitute
        } else {
            expand
        };
        *text = replace(cx, text, &[variables], &node.location)?;
    }

    for child in node.children_mut() {
        interpolate_below(cx, child, variables, has_effect)?;
    }
    Ok(())
}

/// Returns `text` with the values of its variables, and records that they are used outside of
/// environments.
pub(crate) fn substitute(
    cx: &mut Context<'_>,
    text: &str,
    scopes: Scopes<'_>,
    at: &Location,
) -> Result<String> {
    cx.elsewhere.extend(names(text));
    expand(cx, text, scopes, at)
}

fn expand(cx: &mut Context<'_>, text: &str, scopes: Scopes<'_>, at: &Location) -> Result<String> {
    let mut substitution = Substitution {
        cx,
        scopes,
        location: at,
        output: String::new(),
    };
    substitution.text(text, 0)?;
    Ok(substitution.output)
}

struct Substitution<'a, 'b> {
    cx: &'a mut Context<'b>,
    scopes: Scopes<'a>,
    location: &'a Location,
    output: String,
}

impl Substitution<'_, '_> {
    fn text(&mut self, mut text: &str, depth: usize) -> Result<()> {
        if depth > MAX_DEPTH {
            return Err(self.error(format!("variables are nested more than {MAX_DEPTH} deep")));
        }

        while let Some((before, after)) = text.split_once('$') {
            self.output.push_str(before);
            let (name, rest) = split_name(after);
            if after.starts_with('{') {
                let end = closing_brace(after).ok_or_else(|| self.invalid())?;
                self.braced(&after[1..end], depth)?;
                text = &after[end + 1..];
            } else if name.is_empty() {
                self.output.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
            } else {
                self.variable(name)?;
                text = rest;
            }
        }
        self.output.push_str(text);
        Ok(())
    }

    /// Adds the value of what is between `${` and `}`.
    fn braced(&mut self, expression: &str, depth: usize) -> Result<()> {
        let (name, rest) = split_name(expression);
        if name.is_empty() {
            return Err(self.invalid());
        }
        if rest.is_empty() {
            return self.variable(name);
        }

        let is_set = lookup(self.scopes, name)
            .is_some_and(|value| !value.is_empty() || !rest.starts_with(':'));
        match (
            rest.strip_prefix(':').unwrap_or(rest).split_at_checked(1),
            is_set,
        ) {
            (Some(("-" | "?", _)), true) => self.variable(name),
            (Some(("-", text)), false) | (Some(("+", text)), true) => self.text(text, depth + 1),
            (Some(("+", _)), false) => Ok(()),
            // A generated variable is a default, as in Coolify. Any other text is a message.
            (Some(("?", text)), false) if is_generated(text) => self.text(text, depth + 1),
            (Some(("?", reason)), false) if !self.cx.hides_names => {
                // Compose replaces the variables in the reason, whose values may be passwords.
                let reason = if reason.is_empty() {
                    String::new()
                } else {
                    format!(" ({reason})")
                };
                let remedy = "set it in .env or in the environment";
                Err(self.error(format!(
                    "the required variable {name} has no value{reason}; {remedy}"
                )))
            }
            _ => Err(self.invalid()),
        }
    }

    fn variable(&mut self, name: &str) -> Result<()> {
        let value = lookup(self.scopes, name);
        self.cx.allocate(value.map_or(0, str::len), self.location)?;
        self.output.push_str(value.unwrap_or_default());
        if value.is_none() && self.cx.unset_variables.insert(name.to_owned()) {
            let name = if self.cx.hides_names {
                "after `$`"
            } else {
                name
            };
            let remedy = "set it in .env, or write $$ for a literal $";
            self.cx.warn(
                self.location,
                format!("the variable {name} is not set, so it is empty; {remedy}"),
            );
        }
        Ok(())
    }

    /// Returns the error for bad syntax. It does not quote the text, which may be a password.
    fn invalid(&self) -> Diagnostic {
        self.error(
            "invalid variable after `${`; write ${NAME} or ${NAME:-default}, or $$ for a literal $"
                .into(),
        )
    }

    fn error(&self, message: String) -> Diagnostic {
        Diagnostic::new(self.location, message)
    }
}

/// Returns whether a text begins with a generated variable.
fn is_generated(text: &str) -> bool {
    text.strip_prefix("${")
        .or(text.strip_prefix('$'))
        .and_then(split_generated)
        .is_some()
}

/// Splits `text` after the name that it starts with, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(
        text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_')
            .unwrap_or(text.len()),
    )
}

/// Returns the index of the brace that closes the one at the start, or else of the last one in the
/// line.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0_usize;
    let mut last = None;
    let mut follows_opening = false;
    for (index, byte) in text
        .bytes()
        .enumerate()
        .take_while(|(_, byte)| *byte != b'\n')
    {
        if byte == b'}' {
            last = Some(index);
        }
        // Compose does not count a brace that directly follows an opening one.
        match (byte, std::mem::take(&mut follows_opening)) {
            (b'{', false) => {
                open += 1;
                follows_opening = true;
            }
            (b'}', false) if open <= 1 => break,
            (b'}', false) => open -= 1,
            _ => {}
        }
    }
    last
}
