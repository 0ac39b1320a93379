//! YAML as Compose reads it: aliases, merge keys, `!reset`, `!override`, and the scalars of Go's
//! YAML library.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use crate::context::{Context, MAX_DEPTH};
use crate::error::{Diagnostic, Result};
use crate::node::{Location, Map, NODE_SIZE, Node, Value};

/// A document of a YAML file.
pub(crate) struct Document {
    /// A mapping, without the values that have the tag `!reset`.
    pub root: Node,
    /// Paths of the keys with `!reset` or `!override`, whose earlier values are dropped.
    pub resets: Vec<Vec<String>>,
}

/// A value with what its parent needs to know.
#[derive(Clone, Default)]
struct Parsed {
    node: Node,
    /// Like [`Document::resets`], from this value.
    resets: Vec<Vec<String>>,
    is_reset: bool,
    height: usize,
}

struct Reader<'a, 'b> {
    cx: &'a mut Context<'b>,
    parser: Parser<'a, StrInput<'a>>,
    file: Location,
    anchors: BTreeMap<usize, Parsed>,
}

/// Reads the documents of a Compose file that is named at `named_at`.
pub(crate) fn read(
    cx: &mut Context<'_>,
    path: &Path,
    named_at: &Location,
) -> Result<Vec<Document>> {
    let text = cx.read(path, named_at)?;
    let file = cx.location(path);
    let mut reader = Reader {
        cx,
        parser: Parser::new_from_str(&text),
        file,
        anchors: BTreeMap::new(),
    };

    let mut documents = Vec::new();
    loop {
        let (event, location) = reader.next()?;
        if matches!(event, Event::StreamEnd) {
            return Ok(documents);
        }
        let Parsed { node, resets, .. } = reader.value(event, location, 0)?;
        if node.as_map().is_none() {
            let message = "the top level must be a mapping, with a key such as `services`";
            return Err(Diagnostic::at(&node, message));
        }
        documents.push(Document { root: node, resets });
    }
}

impl<'a> Reader<'a, '_> {
    /// Returns the next event that starts or ends a value, or else the end of the file.
    fn next(&mut self) -> Result<(Event<'a>, Location)> {
        let at = |line: usize| Location {
            line: line.try_into().unwrap_or(0),
            ..self.file.clone()
        };
        for event in self.parser.by_ref() {
            let (event, span) = event.map_err(|error| {
                Diagnostic::new(
                    &at(error.marker().line()),
                    format!("invalid YAML: {}", error.info()),
                )
            })?;
            if event.is_node() || matches!(event, Event::SequenceEnd | Event::MappingEnd) {
                return Ok((event, at(span.start.line())));
            }
        }
        Ok((Event::StreamEnd, self.file.clone()))
    }

    fn value(&mut self, event: Event<'a>, location: Location, depth: usize) -> Result<Parsed> {
        let too_deep = || {
            Diagnostic::new(
                &location,
                format!("values are nested more than {MAX_DEPTH} deep"),
            )
        };
        if depth > MAX_DEPTH {
            return Err(too_deep());
        }
        self.cx.allocate(NODE_SIZE, &location)?;

        let (mut parsed, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let value = scalar(&text, style, tag.as_deref());
                (
                    Parsed {
                        node: Node {
                            value,
                            ..Node::default()
                        },
                        ..Parsed::default()
                    },
                    anchor,
                    tag,
                )
            }
            Event::SequenceStart(_, anchor, tag) => (self.list(depth)?, anchor, tag),
            Event::MappingStart(_, anchor, tag) => (self.mapping(depth)?, anchor, tag),
            Event::Alias(id) => {
                let recursive = || {
                    Diagnostic::new(
                        &location,
                        "the alias is inside of its own anchor; remove it",
                    )
                };
                let parsed = self.anchors.get(&id).ok_or_else(recursive)?;
                self.cx.allocate(parsed.size(), &location)?;
                (parsed.clone(), 0, None)
            }
            _ => {
                return Err(Diagnostic::new(
                    &location,
                    "invalid YAML: a value is missing",
                ));
            }
        };

        if depth + parsed.height > MAX_DEPTH {
            return Err(too_deep());
        }
        if let Some(tag @ ("!reset" | "!override")) = tag.map(|tag| tag.original()).as_deref() {
            parsed.is_reset = tag == "!reset";
            parsed.resets = vec![Vec::new()];
        }
        if anchor != 0 {
            self.cx.allocate(parsed.size(), &location)?;
            self.anchors.insert(anchor, parsed.clone());
        }
        parsed.node.location = location;
        Ok(parsed)
    }

    fn list(&mut self, depth: usize) -> Result<Parsed> {
        let mut list = Parsed::default();
        let mut items = Vec::new();
        loop {
            let (event, location) = self.next()?;
            if matches!(event, Event::SequenceEnd) {
                list.node.value = items.into();
                return Ok(list);
            }
            let item = self.value(event, location, depth + 1)?;
            list.height = list.height.max(item.height + 1);
            if !item.is_reset {
                items.push(item.node);
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Parsed> {
        let mut mapping = Parsed::default();
        let mut entries = Map::new();
        let mut keys = BTreeSet::new();
        loop {
            let (event, location) = self.next()?;
            if matches!(event, Event::MappingEnd) {
                mapping.node.value = entries.into();
                return Ok(mapping);
            }

            let Value::String(key) = self.value(event, location.clone(), depth + 1)?.node.value
            else {
                return Err(Diagnostic::new(
                    &location,
                    "the key is not a string; put it in quotes",
                ));
            };
            if !keys.insert(key.clone()) {
                return Err(Diagnostic::new(
                    &location,
                    format!("the key {key:?} occurs twice; remove one"),
                ));
            }

            let (event, _) = self.next()?;
            let mut value = self.value(event, location, depth + 1)?;
            mapping.height = mapping.height.max(value.height + 1);
            if key == "<<" {
                mapping
                    .resets
                    .extend(value.resets.into_iter().filter(|path| !path.is_empty()));
                add_missing(&mut entries, value.node)?;
                continue;
            }

            self.cx.allocate(
                value.resets.len() * (NODE_SIZE + key.len()),
                &value.node.location,
            )?;
            for path in &mut value.resets {
                path.insert(0, key.clone());
            }
            mapping.resets.append(&mut value.resets);
            if !value.is_reset {
                entries.insert(key, value.node);
            }
        }
    }
}

impl Parsed {
    fn size(&self) -> usize {
        self.node.size()
            + self
                .resets
                .iter()
                .flatten()
                .map(|key| NODE_SIZE + key.len())
                .sum::<usize>()
    }
}

/// Adds the entries of the value of `<<`. Of several mappings, the first one wins.
fn add_missing(entries: &mut Map, merged: Node) -> Result<()> {
    let location = merged.location.clone();
    let sources = if let Value::List(items) = merged.value {
        items
    } else {
        vec![merged]
    };
    for source in sources {
        let Value::Map(source) = source.value else {
            let message = "the value of `<<` must be a mapping or a list of mappings";
            return Err(Diagnostic::new(&location, message));
        };
        for (key, node) in source {
            entries.entry(key).or_insert(node);
        }
    }
    Ok(())
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    let is_string = match tag {
        Some(tag) => !matches!(tag.core_suffix(), Some("null" | "bool" | "int" | "float")),
        None => style != ScalarStyle::Plain,
    };
    if is_string {
        text.into()
    } else {
        plain_scalar(text)
    }
}

/// Returns the value of a scalar without quotes.
pub(crate) fn plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => f64::INFINITY.into(),
        "-.inf" | "-.Inf" | "-.INF" => f64::NEG_INFINITY.into(),
        ".nan" | ".NaN" | ".NAN" => f64::NAN.into(),
        _ if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => {
            text.into()
        }
        _ => timestamp(text)
            .or_else(|| number(&text.replace('_', "")))
            .unwrap_or_else(|| text.into()),
    }
}

fn number(text: &str) -> Option<Value> {
    let unsigned = text
        .strip_prefix(['+', '-'])
        .unwrap_or(text)
        .to_ascii_lowercase();
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| {
            Some((
                unsigned
                    .strip_prefix(prefix)
                    .filter(|digits| !digits.is_empty())?,
                radix,
            ))
        })
        .unwrap_or((&unsigned, 10));

    if !digits.starts_with('+')
        && let Ok(whole) = u64::from_str_radix(digits, radix)
    {
        let whole = if text.starts_with('-') {
            -i128::from(whole)
        } else {
            i128::from(whole)
        };
        return Some(i64::try_from(whole).map_or_else(|_| whole.to_string().into(), Value::Int));
    }
    text.parse::<f64>()
        .ok()
        .filter(|number| number.is_finite())
        .map(Value::Float)
}

/// Returns a date or a time in UTC as Go prints it, because that is what a container gets from
/// Docker.
fn timestamp(text: &str) -> Option<Value> {
    let (date, time) = text
        .strip_suffix('Z')
        .unwrap_or(text)
        .split_once(['T', ' '])
        .unwrap_or((text, "00:00:00"));
    let is_valid = |text: &str, separator: char, limits: [(usize, u32, u32); 3]| {
        let parts = Vec::from_iter(text.split(separator));
        let fits = |(part, (length, min, max)): (&&str, (usize, u32, u32))| {
            part.len() == length
                && part
                    .parse()
                    .is_ok_and(|number: u32| (min..=max).contains(&number))
        };
        parts.len() == 3 && parts.iter().zip(limits).all(fits)
    };

    let is_timestamp = text.contains('T') == text.ends_with('Z')
        && is_valid(date, '-', [(4, 0, 9999), (2, 1, 12), (2, 1, 31)])
        && is_valid(time, ':', [(2, 0, 23), (2, 0, 59), (2, 0, 59)]);
    is_timestamp.then(|| format!("{date} {time} +0000 UTC").into())
}
