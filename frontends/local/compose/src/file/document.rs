//! A parsed Compose file, whose values know their paths so that all problems can be reported at once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use nova_daemon::terminal::escape;
use serde_json::Value;

use super::sources::Sources;
use super::variables::Variables;
use crate::access::{Access, AccessSet, ServiceAccess};

/// Remedies for unsupported keys. Others get a general one.
const REMEDIES: [(&[&str], &str); 4] = [
    (&["post_start", "pre_stop"], "run the command in `entrypoint`, or with `nova exec`"),
    (&["additional_contexts"], "move the files into the context, or name the image in the Dockerfile"),
    (&["models", "provider"], "run it yourself, and add host.docker.internal:PORT to `x-nova.allow`"),
    (&["x-nova"], "put it directly under a service"),
];
/// Unsupported keys that only get a warning, with what happens instead.
const HARMLESS_KEYS: [(&str, &str); 11] = [
    ("annotations", "use `labels`"),
    ("attach", "`nova up` prints the output of all services"),
    ("consistency", "mounts are always consistent"),
    ("cpu_count", "it is for Windows, so use `cpus`"),
    ("cpu_percent", "it is for Windows, so use `cpus`"),
    ("develop", "run `nova up --build` after a change"),
    ("external_links", "add SERVICE.PROJECT.local.nova to `x-nova.allow`, and call that name"),
    ("labels", "only services have labels"),
    ("mac_address", "a service has no network device"),
    ("selinux", "files are never relabeled"),
    ("start_interval", "checks always run at `interval`"),
];

/// The merged Compose files of a project, with their variables.
#[derive(Default)]
pub(crate) struct Document {
    pub(crate) root: Value,
    pub(crate) variables: Variables,
    pub(crate) sources: Sources,
    /// The host variables and files that were used to evaluate it.
    pub(crate) inputs: RefCell<AccessSet>,
    /// The key of the service that is being evaluated.
    service: RefCell<Option<String>>,
    problems: RefCell<BTreeSet<Finding>>,
    warnings: RefCell<BTreeSet<Finding>>,
}

/// All problems of a project's files, each with the path of its key.
#[derive(Debug, thiserror::Error)]
#[error("{}", format_problems(.problems))]
pub struct DocumentError {
    problems: Vec<String>,
}

/// A problem or a warning.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    path: String,
    text: String,
    /// The service without which it does not matter.
    service: Option<String>,
}

impl Document {
    /// Creates a document without contents.
    pub(crate) fn new(variables: Variables, sources: Sources) -> Self {
        Self { variables, sources, ..Self::default() }
    }

    pub(crate) fn root(&self) -> Node<'_> {
        self.node(&self.root, "")
    }

    /// Returns a node for a value that need not be part of the root yet.
    pub(crate) fn node<'a>(&'a self, value: &'a Value, path: &str) -> Node<'a> {
        Node { value, path: path.to_owned(), document: self }
    }

    /// Attributes the inputs and findings until the next call to `service`, or to all services.
    pub(crate) fn enter(&self, service: Option<&str>) {
        let names = self.variables.used.take().into_iter();
        let variables = names.filter(|name| self.variables.is_from_host(name)).map(Access::Variable);
        let files = self.sources.used.take().into_iter().map(Access::Read);

        for access in variables.chain(files) {
            self.request(access);
        }
        self.service.replace(service.map(str::to_owned));
    }

    /// Records an input of the current service.
    pub(crate) fn request(&self, access: Access) {
        self.inputs.borrow_mut().insert(ServiceAccess { service: self.service.borrow().clone(), access });
    }

    /// Forgets the findings for all services but these.
    pub(crate) fn retain_findings(&self, services: &[&str]) {
        for findings in [&self.problems, &self.warnings] {
            findings
                .borrow_mut()
                .retain(|finding| finding.service.as_deref().is_none_or(|key| services.contains(&key)));
        }
    }

    /// Fails with all problems that have been reported.
    pub(crate) fn check(&self) -> Result<(), DocumentError> {
        let mut problems: Vec<_> = self.problems.borrow().iter().map(|it| format_finding(&it.path, &it.text)).collect();
        problems.dedup();

        if problems.is_empty() { Ok(()) } else { Err(DocumentError { problems }) }
    }

    /// Returns the warnings. One that applies to several services is listed once.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut lines = BTreeMap::new();
        for Finding { path, text, service } in self.warnings.borrow().iter() {
            let prefix = format!("services.{}.", service.as_deref().unwrap_or_default());
            let general = format_finding(&path.replacen(&prefix, "services.*.", 1), text);
            let line = if lines.contains_key(&general) { general.clone() } else { format_finding(path, text) };
            lines.insert(general, line);
        }

        lines.into_values().collect()
    }
}

/// Returns whether `key` is an extension for another tool, or only holds anchors.
pub(crate) fn is_foreign_extension(key: &str) -> bool {
    key.starts_with("x-") && key != "x-nova"
}

fn format_problems(problems: &[String]) -> String {
    match problems {
        [problem] => problem.clone(),
        _ => format!("{} problems\n  {}", problems.len(), problems.join("\n  ")),
    }
}

fn format_finding(path: &str, text: &str) -> String {
    let text = text.replace(|c: char| c.is_control() && c != '\n', "?");
    format!("{}: {text}", escape(path))
}

/// A value in a [`Document`]. Its accessors report a wrong type and return an empty result.
#[derive(Clone)]
pub(crate) struct Node<'a> {
    pub(crate) value: &'a Value,
    path: String,
    pub(crate) document: &'a Document,
}

impl<'a> Node<'a> {
    pub(crate) fn report(&self, problem: impl Display) {
        self.document.problems.borrow_mut().insert(self.finding(problem));
    }

    pub(crate) fn warn(&self, warning: impl Display) {
        self.document.warnings.borrow_mut().insert(self.finding(warning));
    }

    fn finding(&self, text: impl Display) -> Finding {
        let path = if self.path.is_empty() { "top level" } else { &self.path };
        Finding { path: path.to_owned(), text: text.to_string(), service: self.document.service.borrow().clone() }
    }

    /// Reports the error of `result`.
    pub(crate) fn check<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.report(error);
                None
            }
        }
    }

    /// Reports that this value's key is not supported.
    pub(crate) fn reject(&self, key: &str) {
        if let Some((_, instead)) = HARMLESS_KEYS.iter().find(|(harmless, _)| *harmless == key) {
            return self.warn(format!("no effect; {instead}"));
        }

        let remedy = REMEDIES.iter().find(|(keys, _)| keys.contains(&key)).map(|(_, remedy)| *remedy);
        self.report(format!(
            "not supported; {}",
            remedy.unwrap_or("docs/reference/local/compose.md lists the supported keys")
        ));
    }

    /// Returns the value of `key`, which is null if it is absent.
    pub(crate) fn get(&self, key: &str) -> Self {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Self { value: &self.value[key], path, document: self.document }
    }

    /// Returns the entries of a mapping with arbitrary keys.
    pub(crate) fn entries(&self) -> Vec<(&'a str, Self)> {
        if !self.value.is_object() && !self.value.is_null() {
            self.report("expected a mapping");
        }
        let keys = self.value.as_object().into_iter().flat_map(|map| map.keys());
        keys.map(|key| (key.as_str(), self.get(key))).collect()
    }

    /// Returns the entries of a mapping with defined keys, without null values and the extensions of other tools.
    pub(crate) fn fields(&self) -> Vec<(&'a str, Self)> {
        let is_inert = |key: &str, node: &Self| node.value.is_null() || is_foreign_extension(key);
        self.entries().into_iter().filter(|(key, node)| !is_inert(key, node)).collect()
    }

    /// Returns the values of `keys`, and rejects all other keys.
    pub(crate) fn only<const N: usize>(&self, keys: [&str; N]) -> [Self; N] {
        for (key, node) in self.fields() {
            if !keys.contains(&key) {
                node.reject(key);
            }
        }

        keys.map(|key| self.get(key))
    }

    /// Returns the items of a list. Any other value is a list of one, except null.
    pub(crate) fn items(&self) -> Vec<Self> {
        let item = |(index, value)| Self { value, path: format!("{}[{index}]", self.path), document: self.document };
        match self.value {
            Value::Array(items) => items.iter().enumerate().map(item).collect(),
            Value::Null => Vec::new(),
            _ => vec![self.clone()],
        }
    }

    /// Returns a scalar as text, or `None` for null.
    pub(crate) fn text(&self) -> Option<String> {
        match self.value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => Some(self.value.to_string()),
            Value::Array(_) | Value::Object(_) => self.check(Err("expected a string; quote it if it contains `: `")),
        }
    }

    /// Like [`Self::text`], and also `None` for the empty text that an unset variable leaves.
    pub(crate) fn non_empty(&self) -> Option<String> {
        self.text().filter(|text| !text.is_empty())
    }

    /// Returns the items of a list of scalars.
    pub(crate) fn texts(&self) -> Vec<String> {
        self.items().iter().filter_map(Node::text).collect()
    }

    /// Returns the entries of a mapping of scalars, except for null values.
    pub(crate) fn mapping(&self) -> BTreeMap<String, String> {
        self.entries().into_iter().filter_map(|(key, value)| Some((key.to_owned(), value.text()?))).collect()
    }

    /// Converts a non-empty scalar with `parse`, and reports its error.
    pub(crate) fn parse<T, E: Display>(&self, parse: impl FnOnce(&str) -> Result<T, E>) -> Option<T> {
        let text = self.non_empty()?;
        self.check(parse(&text))
    }

    /// Like [`Self::parse`], for each item of a list.
    pub(crate) fn parse_items<T, E: Display>(&self, parse: impl Fn(&str) -> Result<T, E>) -> Vec<T> {
        self.items().iter().filter_map(|item| item.parse(&parse)).collect()
    }

    pub(crate) fn required_text(&self) -> Option<String> {
        if self.value.is_null() || *self.value == "" { self.check(Err("missing; add it")) } else { self.text() }
    }

    /// Returns permission bits, from a number or from octal digits in a string.
    pub(crate) fn file_mode(&self) -> Option<u32> {
        let radix = if self.value.is_number() { 10 } else { 8 };
        self.parse(|text| {
            u32::from_str_radix(text.trim_start_matches("0o"), radix).or(Err("expected a mode such as 0440"))
        })
    }

    /// Returns whether the value is anything but empty, zero or false.
    pub(crate) fn is_set(&self) -> bool {
        match self.value {
            Value::Array(items) => !items.is_empty(),
            Value::Object(entries) => !entries.is_empty(),
            _ => self.non_empty().is_some_and(|text| !matches!(text.as_str(), "0" | "false" | "no")),
        }
    }

    /// Returns whether this volume or network has `external: true`, or the older `external: {name: NAME}`.
    pub(crate) fn is_external(&self) -> bool {
        let external = self.get("external");
        external.value.is_object() || external.is_true()
    }

    pub(crate) fn is_true(&self) -> bool {
        self.boolean() == Some(true)
    }

    pub(crate) fn boolean(&self) -> Option<bool> {
        match self.non_empty()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => self.check(Err("expected true or false")),
        }
    }
}
