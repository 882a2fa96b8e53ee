//! Compares a daemon's configuration parser with the type that generators serialize.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Report;
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::json_schema::{FileFormat, PROBE};

/// A parser, and valid examples that together use each of its keys.
pub struct ConfigSchema {
    /// A valid file.
    pub base: &'static str,
    /// Replacements for sections of `base`, since some keys exclude each other.
    pub variants: &'static [&'static str],
    /// Validates the text of a file.
    pub parse: fn(&str) -> Result<(), Report>,
}

impl ConfigSchema {
    /// Asserts that `T` reproduces each example, and that the parser accepts the result.
    pub fn assert_round_trips<T: Serialize + DeserializeOwned>(&self) {
        for example in self.examples() {
            let file: T = toml::from_str(&example.to_string()).unwrap();
            assert_eq!(Table::try_from(&file).unwrap(), example);

            let text = toml::to_string(&file).unwrap();
            if let Err(report) = (self.parse)(&text) {
                panic!("{report}\n{text}");
            }
        }
    }

    /// Asserts that `T`, the parser and the examples have the same sections and keys. `T` must deny unknown fields.
    pub fn assert_same_keys<T: DeserializeOwned>(&self) {
        let mut sections = BTreeSet::new();
        let mut keys_by_header: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (name, value) in self.examples().into_iter().flatten() {
            let (header, section) = match &value {
                Value::Array(entries) => (format!("[[{name}]]"), &entries[0]),
                section => (format!("[{name}]"), section),
            };
            keys_by_header.entry(header).or_default().extend(section.as_table().unwrap().keys().cloned());
            sections.insert(name);
        }

        self.assert_names::<T>(&format!("[{PROBE}]"), &sections);
        for (header, keys) in keys_by_header {
            self.assert_names::<T>(&format!("{header}\n{PROBE} = 1"), &keys);
        }
    }

    /// Returns the parser and the examples, for a comparison with the JSON Schema `name`.
    pub fn file_format(&self, name: &'static str) -> FileFormat {
        let parse_text = self.parse;
        let parse = move |file: &serde_json::Value| {
            let table: Table = serde_json::from_value(file.clone()).map_err(|error| error.to_string())?;
            parse_text(&table.to_string()).map_err(|report| report.to_string())
        };

        let examples = self.examples().iter().map(|example| serde_json::json!(example)).collect();
        FileFormat { name, examples, parse: Box::new(parse) }
    }

    fn examples(&self) -> Vec<Table> {
        let base: Table = self.base.parse().unwrap();
        let mut examples = vec![base.clone()];
        for variant in self.variants {
            let mut example = base.clone();
            example.extend(variant.parse::<Table>().unwrap());
            examples.push(example);
        }
        examples
    }

    /// Asserts that the parser and `T` both offer exactly `expected` in place of the probe in `text`.
    fn assert_names<T: DeserializeOwned>(&self, text: &str, expected: &BTreeSet<String>) {
        let report = (self.parse)(text).unwrap_err();
        let unknown = report.problems.iter().find(|problem| problem.subject.ends_with(PROBE)).unwrap();
        let (_, names) = unknown.remedy.split_once("one of: ").unwrap();
        let names: BTreeSet<_> = names.split(", ").map(str::to_owned).collect();
        assert_eq!(&names, expected, "the parser differs from the examples in {text}");

        let Err(error) = toml::from_str::<T>(text) else { panic!("the type accepts {text}") };
        let (_, fields) = error.message().split_once("expected").unwrap();
        let fields: BTreeSet<_> = fields.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        assert_eq!(&fields, expected, "the type differs from the examples in {text}");
    }
}
