//! A parsed Compose file, whose values know their paths so that all problems can be reported at once.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;

use anyhow::bail;
use serde_json::Value;

use super::access::{Access, AccessSet, ServiceAccess};
use super::sources::Sources;
use super::variables::Variables;

/// Remedies for unsupported keys. Others get a general one.
const REMEDIES: [(&[&str], &str); 11] = [
    (&["build"], "build the image with Docker, run `docker save` and `nova load`, and name it in `image`"),
    (&["external_links"], "add SERVICE.PROJECT.local.nova to `x-nova.allow`, and call that name"),
    (&["network_mode", "extra_hosts"], "remove it, and list the destinations in `x-nova.allow`"),
    (&["dns", "dns_search", "dns_opt"], "remove it; the node resolves the names in `x-nova.allow`"),
    (&["secrets"], "use `x-nova.secrets` for API keys, or mount the file in `volumes`"),
    (&["configs", "volumes_from"], "mount the data in `volumes`"),
    (&["deploy"], "use `mem_limit`, `cpus` and `restart`; a service has one replica"),
    (&["extends", "include"], "use YAML anchors, or flatten the file with `docker compose config`"),
    (&["profiles"], "remove it, and name the services to start: `nova up SERVICE...`"),
    (&["cap_add", "cap_drop", "privileged", "devices", "security_opt"], "remove it; privileges are fixed"),
    (&["x-nova"], "put it directly under a service"),
];
/// Unsupported keys that only get a warning, with what happens instead.
const HARMLESS_KEYS: [(&str, &str); 5] = [
    ("consistency", "mounts are always consistent"),
    ("labels", "only services have labels"),
    ("logging", "output goes to a rotating log, which `nova logs` reads"),
    ("shm_size", "/dev/shm may use half of the memory"),
    ("start_interval", "checks always run at `interval`"),
];

/// A Compose file with its variables.
pub(super) struct Document {
    root: Value,
    pub(super) variables: Variables,
    pub(super) sources: Sources,
    /// The host variables and files that were used to evaluate it.
    pub(super) inputs: RefCell<AccessSet>,
    problems: RefCell<Vec<String>>,
    pub(super) warnings: RefCell<BTreeSet<String>>,
}

impl Document {
    pub(super) fn parse(text: &str, variables: Variables, sources: Sources) -> anyhow::Result<Self> {
        // As in Compose, `no` and `0755` are strings. A snippet could show a password.
        let options = serde_saphyr::options! {
            strict_booleans: true,
            leading_zero_numbers_as_strings: true,
            with_snippet: false,
        };

        let root = serde_saphyr::from_str_with_options(text, options)?;
        Ok(Self {
            root,
            variables,
            sources,
            inputs: RefCell::default(),
            problems: RefCell::default(),
            warnings: RefCell::default(),
        })
    }

    pub(super) fn root(&self) -> Node<'_> {
        Node { value: &self.root, path: String::new(), document: self }
    }

    /// Records the host variables and files that were used since the last call as inputs of `service`, or of all.
    pub(super) fn attribute_inputs(&self, service: Option<&str>) {
        let names = self.variables.used.take().into_iter();
        let variables = names.filter(|name| self.variables.is_from_host(name)).map(Access::Variable);
        let files = self.sources.used.take().into_iter().map(Access::Read);

        for access in variables.chain(files) {
            self.inputs.borrow_mut().insert(ServiceAccess { service: service.map(str::to_owned), access });
        }
    }

    /// Fails with all problems that have been reported.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &self.problems.borrow()[..] {
            [] => Ok(()),
            [problem] => bail!("{problem}"),
            problems => bail!("{} problems\n  {}", problems.len(), problems.join("\n  ")),
        }
    }
}

/// A value in a [`Document`]. Its accessors report a wrong type and return an empty result.
#[derive(Clone)]
pub(super) struct Node<'a> {
    pub(super) value: &'a Value,
    path: String,
    pub(super) document: &'a Document,
}

impl<'a> Node<'a> {
    pub(super) fn report(&self, problem: impl Display) {
        let path = if self.path.is_empty() { "top level" } else { &self.path };
        self.document.problems.borrow_mut().push(format!("{path}: {problem:#}"));
    }

    pub(super) fn warn(&self, warning: impl Display) {
        self.document.warnings.borrow_mut().insert(format!("{}: {warning}", self.path));
    }

    /// Reports the error of `result`.
    pub(super) fn check<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.report(error);
                None
            }
        }
    }

    /// Reports that this value's key is not supported.
    pub(super) fn reject(&self, key: &str) {
        if let Some((_, instead)) = HARMLESS_KEYS.iter().find(|(harmless, _)| *harmless == key) {
            return self.warn(format!("no effect; {instead}"));
        }

        let remedy = REMEDIES.iter().find(|(keys, _)| keys.contains(&key)).map(|(_, remedy)| *remedy);
        self.report(format!("not supported; {}", remedy.unwrap_or("docs/guides/compose.md lists the supported keys")));
    }

    /// Returns the value of `key`, which is null if it is absent.
    pub(super) fn get(&self, key: &str) -> Self {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Self { value: &self.value[key], path, document: self.document }
    }

    /// Returns the entries of a mapping with arbitrary keys.
    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        if !self.value.is_object() && !self.value.is_null() {
            self.report("expected a mapping");
        }
        let keys = self.value.as_object().into_iter().flat_map(|map| map.keys());
        keys.map(|key| (key.as_str(), self.get(key))).collect()
    }

    /// Returns the entries of a mapping with defined keys, without null values and the extensions of other tools.
    pub(super) fn fields(&self) -> Vec<(&'a str, Self)> {
        let is_inert = |key: &str, node: &Self| node.value.is_null() || (key.starts_with("x-") && key != "x-nova");
        self.entries().into_iter().filter(|(key, node)| !is_inert(key, node)).collect()
    }

    /// Returns the values of `keys`, and rejects all other keys.
    pub(super) fn only<const N: usize>(&self, keys: [&str; N]) -> [Self; N] {
        for (key, node) in self.fields() {
            if !keys.contains(&key) {
                node.reject(key);
            }
        }

        keys.map(|key| self.get(key))
    }

    /// Returns the items of a list. Any other value is a list of one, except null.
    pub(super) fn items(&self) -> Vec<Self> {
        let item = |(index, value)| Self { value, path: format!("{}[{index}]", self.path), document: self.document };
        match self.value {
            Value::Array(items) => items.iter().enumerate().map(item).collect(),
            Value::Null => Vec::new(),
            _ => vec![self.clone()],
        }
    }

    /// Returns a scalar as interpolated text, or `None` for null.
    pub(super) fn text(&self) -> Option<String> {
        match self.value {
            Value::Null => None,
            Value::String(text) => self.check(self.document.variables.interpolate(text)),
            Value::Bool(_) | Value::Number(_) => Some(self.value.to_string()),
            Value::Array(_) | Value::Object(_) => self.check(Err("expected a string; quote it if it contains `: `")),
        }
    }

    /// Converts a scalar with `parse`, and reports its error.
    pub(super) fn parse<T, E: Display>(&self, parse: impl FnOnce(&str) -> Result<T, E>) -> Option<T> {
        let text = self.text()?;
        self.check(parse(&text))
    }

    /// Like [`Self::parse`], for each item of a list.
    pub(super) fn parse_items<T, E: Display>(&self, parse: impl Fn(&str) -> Result<T, E>) -> Vec<T> {
        self.items().iter().filter_map(|item| item.parse(&parse)).collect()
    }

    pub(super) fn required_text(&self) -> Option<String> {
        if self.value.is_null() { self.check(Err("missing; add it")) } else { self.text() }
    }

    pub(super) fn boolean(&self) -> Option<bool> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => self.check(Err("expected true or false")),
        }
    }
}
