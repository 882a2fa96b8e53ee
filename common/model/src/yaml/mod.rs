//! A restricted YAML parser that yields maps, lists and scalars with their positions.
//!
//! Anchors, aliases, tags, and duplicate or complex keys are rejected. Size, depth and node count are limited, so that
//! the cost of a hostile file is linear in its length.

mod reader;

use nova_daemon::report::Report;
pub use reader::{Map, Reader};
use saphyr_parser::{Event, Parser, ScalarStyle, Span};

/// Maximum file size in bytes.
pub const MAX_FILE_BYTES: usize = 32 * 1024 * 1024;
const MAX_DEPTH: usize = 16;
const MAX_NODES: usize = 4_000_000;
/// Maximum length of a list. No valid list is longer, so parsing can stop there.
const MAX_ITEMS: usize = 100_000;
/// Maximum number of keys in a map, which bounds the quadratic duplicate check.
pub(crate) const MAX_KEYS: usize = 1_024;

/// A position in a source file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Position {
    /// Line number, starting at 1.
    pub line: usize,
    /// Column number, starting at 1.
    pub column: usize,
}

impl From<Span> for Position {
    fn from(span: Span) -> Self {
        Self { line: span.start.line(), column: span.start.col() + 1 }
    }
}

/// A node with its position.
#[derive(Debug, Clone)]
pub struct Node {
    /// Location of the node in the file.
    pub position: Position,
    /// Contents of the node.
    pub value: Value,
}

impl Node {
    /// Converts a value that does not come from a file. All of its nodes get `position`.
    pub fn from_value(value: serde_json::Value, position: Position) -> Self {
        let convert = |value| Self::from_value(value, position);
        let value = match value {
            serde_json::Value::Array(items) => Value::List(items.into_iter().map(convert).collect()),
            serde_json::Value::Object(members) => {
                Value::Map(members.into_iter().map(|(key, value)| (key, position, convert(value))).collect())
            }
            serde_json::Value::String(text) => Value::Scalar { text, plain: false },
            scalar => Value::Scalar { text: scalar.to_string(), plain: true },
        };
        Self { position, value }
    }

    /// Returns whether this is a YAML null, such as the value of a bare `key:`.
    pub fn is_null(&self) -> bool {
        let Value::Scalar { text, plain: true } = &self.value else { return false };
        matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL")
    }
}

/// Contents of a YAML node.
#[derive(Debug, Clone)]
pub enum Value {
    /// A scalar. `plain` is true if it was not quoted.
    Scalar {
        /// Text after unescaping.
        text: String,
        /// Whether the scalar was unquoted, and so may be a number or a boolean.
        plain: bool,
    },
    /// A sequence.
    List(Vec<Node>),
    /// Members in file order.
    Map(Vec<(String, Position, Node)>),
}

impl Value {
    /// Returns whether this is an empty list. Unlike an empty result of `Reader::list`, this excludes non-lists and
    /// oversized lists, which were already reported.
    pub fn is_empty_list(&self) -> bool {
        matches!(self, Self::List(items) if items.is_empty())
    }

    /// Describes the kind of value, for diagnostics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Scalar { .. } => "a value",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        }
    }
}

/// A collection whose end event has not been seen yet.
enum OpenCollection {
    List { position: Position, items: Vec<Node> },
    Map { position: Position, members: Vec<(String, Position, Node)>, key: Option<(String, Position)> },
}

/// Parses a single document and adds diagnostics to `report`. Returns `None` if parsing had to stop.
pub fn parse(file: &str, text: &str, report: &mut Report) -> Option<Node> {
    parse_stream(file, text, false, report)?.pop()
}

/// Like [`parse`], but reads all documents of a stream. The limits apply to the whole stream.
pub fn parse_all(file: &str, text: &str, report: &mut Report) -> Option<Vec<Node>> {
    parse_stream(file, text, true, report)
}

fn parse_stream(file: &str, text: &str, allows_many: bool, report: &mut Report) -> Option<Vec<Node>> {
    let reader = Reader { file, subject: String::new(), report };
    let mut builder = Builder { reader, stack: Vec::new(), documents: Vec::new(), allows_many, count: 0 };
    if text.len() > MAX_FILE_BYTES {
        return builder.abort(Position::default(), "the file is larger than 32 MiB", "split it");
    }

    let mut parser = Parser::new_from_str(text);
    while let Some(event) = parser.next_event() {
        match event {
            Ok((event, span)) => builder.event(event, span.into())?,
            Err(error) => {
                let marker = error.marker();
                let position = Position { line: marker.line(), column: marker.col() + 1 };
                return builder.abort(position, &format!("not YAML: {}", error.info()), "fix the syntax");
            }
        }
    }

    if builder.documents.is_empty() {
        builder.reader.fail(Position { line: 1, column: 1 }, "the file is empty", "write at least an empty list: []");
    }

    Some(builder.documents)
}

struct Builder<'a> {
    reader: Reader<'a>,
    stack: Vec<OpenCollection>,
    documents: Vec<Node>,
    allows_many: bool,
    count: usize,
}

impl Builder<'_> {
    /// Reports an error after which parsing cannot continue, and returns `None`.
    fn abort<T>(&mut self, position: Position, message: &str, remedy: &str) -> Option<T> {
        self.reader.fail(position, message, remedy);
        None
    }

    /// Handles one parser event. Returns `None` to stop parsing.
    fn event(&mut self, event: Event<'_>, position: Position) -> Option<()> {
        self.count += 1;
        if self.count > MAX_NODES || self.stack.len() > MAX_DEPTH {
            return self.abort(position, "the file has too many or too deeply nested values", "split it or flatten it");
        }

        match event {
            Event::Alias(_) => return self.abort(position, "aliases are not allowed", "repeat the value instead"),
            Event::Scalar(text, style, anchor, tag) => {
                self.reject_anchor_or_tag(position, anchor, tag.is_some())?;
                let plain = style == ScalarStyle::Plain;
                self.add(Node { position, value: Value::Scalar { text: text.into_owned(), plain } })?;
            }
            Event::SequenceStart(anchor, tag) => {
                self.reject_anchor_or_tag(position, anchor, tag.is_some())?;
                self.stack.push(OpenCollection::List { position, items: Vec::new() });
            }
            Event::MappingStart(anchor, tag) => {
                self.reject_anchor_or_tag(position, anchor, tag.is_some())?;
                self.stack.push(OpenCollection::Map { position, members: Vec::new(), key: None });
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let node = match self.stack.pop()? {
                    OpenCollection::List { position, items } => Node { position, value: Value::List(items) },
                    OpenCollection::Map { position, members, .. } => Node { position, value: Value::Map(members) },
                };
                self.add(node)?;
            }
            Event::DocumentStart(_) if !self.allows_many && !self.documents.is_empty() => {
                return self.abort(position, "unexpected second document", "keep one document per file");
            }
            _ => {}
        }

        Some(())
    }

    fn reject_anchor_or_tag(&mut self, position: Position, anchor: usize, tagged: bool) -> Option<()> {
        if anchor == 0 && !tagged {
            return Some(());
        }
        self.abort(position, "anchors and tags are not allowed", "write the plain value")
    }

    fn add(&mut self, node: Node) -> Option<()> {
        match self.stack.last_mut() {
            None => self.documents.push(node),
            Some(OpenCollection::List { position, items }) if items.len() >= MAX_ITEMS => {
                let position = *position;
                return self.abort(position, &format!("a list has more than {MAX_ITEMS} items"), "split the file");
            }
            Some(OpenCollection::Map { position, members, .. }) if members.len() >= MAX_KEYS => {
                let position = *position;
                return self.abort(position, &format!("a map has more than {MAX_KEYS} keys"), "split it");
            }
            Some(OpenCollection::List { items, .. }) => items.push(node),
            Some(OpenCollection::Map { members, key, .. }) => match key.take() {
                Some((name, position)) => {
                    if members.iter().any(|(other, ..)| *other == name) {
                        self.reader.fail(position, format!("duplicate key {name:?}"), "keep one of them");
                    } else {
                        members.push((name, position, node));
                    }
                }
                None => match node.value {
                    Value::Scalar { text, .. } => *key = Some((text, node.position)),
                    _ => return self.abort(node.position, "a key must be a scalar", "write `key: value`"),
                },
            },
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnostics(text: &str) -> Vec<String> {
        let mut report = Report::default();
        let _ = parse("f.yaml", text, &mut report);
        report.problems.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn rejects_unsupported_yaml_with_position() {
        let bomb = format!("a: {}1{}", "[".repeat(40), "]".repeat(40));
        for (text, expected) in [
            ("a: &x 1\nb: *x\n", "f.yaml:1:4: anchors"),
            ("a: !!int 1\n", "f.yaml:1:"),
            ("a: 1\nb: 2\na: 3\n", "f.yaml:3:1: duplicate key \"a\""),
            ("? [a]\n: 1\n", "f.yaml:1:3: a key must be a scalar"),
            ("a: 1\n---\nb: 1\n", "f.yaml:2:1: unexpected second document"),
            ("a: [1\n", "f.yaml:"),
            ("", "f.yaml:1:1: the file is empty"),
            (bomb.as_str(), "f.yaml:1:20: the file has too many"),
        ] {
            let messages = diagnostics(text);
            assert!(messages.first().is_some_and(|first| first.starts_with(expected)), "{text:?}: {messages:?}");
        }

        assert!(diagnostics("a: [1, {b: c}]\n").is_empty());
    }
}
