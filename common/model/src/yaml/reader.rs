//! Typed access to YAML nodes. Errors are recorded and reading continues, so that one run reports all of them.

use ipnet::IpNet;
use nova_daemon::report::{Diagnostic, DiagnosticCode, Report};

use super::{Node, Position, Value};

/// A reader for one file that collects its diagnostics.
pub struct Reader<'a> {
    /// File name used in diagnostics.
    pub file: &'a str,
    /// Subject of the next diagnostics, such as `rule x-to-a`.
    pub subject: String,
    /// Destination of the diagnostics.
    pub report: &'a mut Report,
}

/// A view of a YAML map.
pub struct Map<'n> {
    /// Location of the mapping in the file.
    pub position: Position,
    members: &'n [(String, Position, Node)],
}

impl<'n> Map<'n> {
    /// Returns the value of a key, or `None` if it is absent or null.
    pub fn get(&self, name: &str) -> Option<&'n Node> {
        let (_, _, node) = self.members.iter().find(|(key, ..)| key == name)?;
        (!node.is_null()).then_some(node)
    }

    /// Iterates over all members, including those with a null value.
    pub fn iter(&self) -> impl Iterator<Item = (&'n str, Position, &'n Node)> {
        self.members.iter().map(|(name, position, node)| (name.as_str(), *position, node))
    }
}

impl Reader<'_> {
    /// Records a diagnostic about the current subject.
    pub fn fail(&mut self, position: Position, message: impl Into<String>, remedy: impl Into<String>) {
        self.record(None, position, message.into(), remedy.into());
    }

    /// Like [`Self::fail`], for an error that has a code.
    pub fn fail_with(&mut self, code: DiagnosticCode, position: Position, message: impl Into<String>, remedy: &str) {
        self.record(Some(code), position, message.into(), remedy.to_owned());
    }

    fn record(&mut self, code: Option<DiagnosticCode>, position: Position, message: String, remedy: String) {
        self.report.push(Diagnostic {
            file: self.file.to_owned(),
            line: position.line,
            column: position.column,
            subject: self.subject.clone(),
            message,
            remedy,
            code,
        });
    }

    /// Reads a map that may contain only `keys`.
    ///
    /// A key with a null value is an error rather than ignored, because a rule without its `http` or `cidr` allows
    /// more.
    pub fn map<'n>(&mut self, node: &'n Node, field: &str, keys: &[&str]) -> Option<Map<'n>> {
        let map = self.any_map(node, field)?;
        for (name, position, value) in map.iter() {
            if !keys.contains(&name) {
                let remedy = format!("known keys: {}", keys.join(", "));
                self.fail(position, format!("unknown key {name:?} in {field}"), remedy);
            } else if value.is_null() {
                self.fail(position, format!("key {name:?} in {field} has no value"), "add a value, or remove the key");
            }
        }

        Some(map)
    }

    /// Reads a map with arbitrary keys.
    pub fn any_map<'n>(&mut self, node: &'n Node, field: &str) -> Option<Map<'n>> {
        match &node.value {
            Value::Map(members) => Some(Map { position: node.position, members }),
            other => {
                self.fail(node.position, format!("{field} is {}, not a map", other.kind()), "write `key: value` lines");
                None
            }
        }
    }

    /// Reads a list of at most `max` items. Returns an empty slice on error.
    pub fn list<'n>(&mut self, node: &'n Node, field: &str, max: usize) -> &'n [Node] {
        match &node.value {
            Value::List(items) if items.len() <= max => items,
            Value::List(items) => {
                let remedy = format!("at most {max} are allowed");
                self.fail(node.position, format!("{field} has {} items", items.len()), remedy);
                &[]
            }
            other => {
                self.fail(node.position, format!("{field} is {}, not a list", other.kind()), "write a list: [a, b]");
                &[]
            }
        }
    }

    /// Reads a string of at most `max` bytes.
    pub fn text<'n>(&mut self, node: &'n Node, field: &str, max: usize) -> Option<&'n str> {
        match &node.value {
            Value::Scalar { text, .. } if text.len() <= max => Some(text),
            Value::Scalar { text, .. } => {
                let remedy = format!("at most {max} bytes");
                self.fail(node.position, format!("{field} is {} bytes long", text.len()), remedy);
                None
            }
            other => {
                self.fail(node.position, format!("{field} is {}, not a string", other.kind()), "write a single value");
                None
            }
        }
    }

    /// Reads a string and converts it with `parse`, whose error becomes the diagnostic message.
    pub fn parse_with<T, E: std::fmt::Display>(
        &mut self,
        node: &Node,
        field: &str,
        remedy: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.text(node, field, 4096)?;
        parse(text).map_err(|error| self.fail(node.position, format!("{field}: {error}"), remedy)).ok()
    }

    /// Reads an integer within `range`.
    pub fn number(&mut self, node: &Node, field: &str, range: std::ops::RangeInclusive<u64>) -> Option<u64> {
        let text = self.text(node, field, 64)?;
        let is_numeric = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let value = if is_numeric { text.parse().ok() } else { None };
        if let Some(value) = value.filter(|value| range.contains(value)) {
            return Some(value);
        }

        let truncated = text.chars().take(40).collect::<String>();
        let remedy = format!("write a whole number from {} to {}", range.start(), range.end());
        self.fail(node.position, format!("{field} {truncated:?} is not in range"), remedy);
        None
    }

    /// Reads a scalar as an integer or a boolean if possible, and otherwise as a string.
    pub fn scalar(&mut self, node: &Node, field: &str) -> Option<serde_json::Value> {
        let text = self.text(node, field, 64)?;
        let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit());
        let number = if is_numeric { text.parse::<u64>().ok() } else { None };
        Some(match (&node.value, number) {
            (_, Some(number)) => number.into(),
            (Value::Scalar { plain: true, .. }, None) if text == "true" || text == "false" => (text == "true").into(),
            _ => text.into(),
        })
    }

    /// Reads a TCP port from 1 to 65535.
    pub fn port(&mut self, node: &Node, field: &str) -> Option<u16> {
        self.number(node, field, 1..=65535).and_then(|value| u16::try_from(value).ok())
    }

    /// Reads a network in CIDR notation. All host bits must be zero.
    pub fn network(&mut self, node: &Node) -> Option<IpNet> {
        self.parse_with(node, "cidr", "write a network like 10.0.0.0/8 with all host bits zero", |text| {
            let net: IpNet = text.parse().map_err(|_| "not a network in CIDR notation".to_owned())?;
            if net != net.trunc() {
                return Err(format!("host bits are set, the network is {}", net.trunc()));
            }

            match net {
                IpNet::V6(v6) if v6.addr().to_ipv4_mapped().is_some() && v6.prefix_len() >= 96 => {
                    Err("an IPv4-mapped network matches nothing: write it as IPv4".to_owned())
                }
                _ => Ok(net),
            }
        })
    }

    /// Reads `true` or `false`.
    pub fn flag(&mut self, node: &Node, field: &str) -> Option<bool> {
        match &node.value {
            Value::Scalar { text, plain: true } if text == "true" => Some(true),
            Value::Scalar { text, plain: true } if text == "false" => Some(false),
            _ => {
                self.fail(node.position, format!("{field} is neither true nor false"), "write true or false");
                None
            }
        }
    }

    /// Reads one of the keywords in `choices` and returns its value.
    pub fn choice<T: Copy>(&mut self, node: &Node, field: &str, choices: &[(&str, T)]) -> Option<T> {
        let text = self.text(node, field, 64)?;
        if let Some((_, value)) = choices.iter().find(|(keyword, _)| *keyword == text) {
            return Some(*value);
        }

        let known: Vec<&str> = choices.iter().map(|(keyword, _)| *keyword).collect();
        let remedy = format!("write one of: {}", known.join(", "));
        self.fail(node.position, format!("{field} {text:?} is not known"), remedy);
        None
    }

    /// Returns the value of a required key. `example` is shown in the remedy if it is missing.
    pub fn require<'n>(&mut self, map: &Map<'n>, name: &str, example: &str) -> Option<&'n Node> {
        let node = map.get(name);
        if node.is_none() {
            self.fail(map.position, format!("key {name:?} is missing"), format!("add `{name}: {example}`"));
        }
        node
    }
}
