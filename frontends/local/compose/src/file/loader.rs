//! Combines the files of a project into one tree, in which variables, `extends` and `include` are resolved.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nova_daemon::files::parent_dir;
use serde_json::{Map, Value};

use super::document::{Document, Node, is_foreign_extension};
use super::error::FileError;
use super::merge;
use super::yaml::Yaml;
use crate::access::Access;

/// Maximum length of a chain of `extends` and `include`, which also ends a cycle.
const MAX_DEPTH: usize = 16;
/// Maximum number of included projects. Each can include several others.
const MAX_INCLUDES: usize = 1000;
/// Bounds the memory for the result, in bytes. Variables and `extends` multiply the size of the files.
const MAX_SIZE: usize = 64 << 20;

struct Loader<'a> {
    document: &'a Document,
    /// The files that `extends` and `include` have named, by real path.
    files: BTreeMap<PathBuf, Rc<Yaml>>,
    includes: usize,
    size: usize,
}

/// The environment in which a file is evaluated.
#[derive(Clone, Copy)]
struct Origin<'a> {
    /// The base of relative paths.
    dir: &'a Path,
    /// The variables of an included project. Those of the main project take precedence.
    defaults: &'a BTreeMap<String, String>,
    depth: usize,
}

/// An `extends` or `include` that cannot be followed.
#[derive(Debug, thiserror::Error)]
enum ReferenceError {
    #[error("it has a cycle, or more than {MAX_DEPTH} levels")]
    DeepExtends,
    #[error("`service` is missing; add it")]
    NoServiceKey,
    #[error("there is no service {key:?}")]
    UnknownService { key: String },
    #[error("{name} has no service {key:?}")]
    UnknownServiceInFile { name: String, key: String },
    #[error("it has a cycle, or too many files")]
    TooManyIncludes,
    #[error("remote files are not supported; download it, and name the copy")]
    Remote,
    #[error("`path` is missing; add it")]
    NoPath,
    #[error(transparent)]
    File(#[from] FileError),
}

/// Merges `files` in order. Problems are reported to the document.
pub(crate) fn load(document: &Document, files: Vec<Yaml>, dir: &Path) -> Value {
    let mut loader = Loader { document, files: BTreeMap::new(), includes: 0, size: 0 };
    let files: Vec<_> = files.into_iter().map(Rc::new).collect();
    let root = loader.project(&files, Origin { dir, defaults: &BTreeMap::new(), depth: 0 });

    if loader.size > MAX_SIZE {
        document.root().report("the project expands to more than 64 MiB; move large values to mounted files");
    }
    root
}

impl Loader<'_> {
    fn project(&mut self, files: &[Rc<Yaml>], origin: Origin<'_>) -> Value {
        let mut project = Value::Object(Map::new());
        for file in files {
            let includes = self.interpolate(&self.document.node(&file.value, "").get("include"), origin);
            for entry in self.document.node(&includes, "include").items() {
                if let Some(included) = entry.check(self.include(&entry, origin)) {
                    merge::merge(&mut project, included);
                }
            }

            for path in &file.cleared {
                merge::clear(&mut project, path);
            }
            merge::merge(&mut project, self.file(file, origin));
        }

        project
    }

    fn file(&mut self, file: &Yaml, origin: Origin<'_>) -> Value {
        let mut sections = Map::new();
        for (key, section) in self.document.node(&file.value, "").fields() {
            let value = match key {
                "include" | "name" | "version" => continue,
                "services" => self.services(file, &section, origin),
                _ => self.interpolate(&section, origin),
            };
            sections.insert(key.to_owned(), value);
        }

        sections.into()
    }

    fn services(&mut self, file: &Yaml, section: &Node<'_>, origin: Origin<'_>) -> Value {
        let mut services = Map::new();
        for (key, node) in section.entries() {
            self.document.enter(Some(key));
            let service = node.get("extends").check(self.service(file, key, origin));
            services.insert(key.to_owned(), service.unwrap_or_default());
        }

        self.document.enter(None);
        services.into()
    }

    /// Evaluates a service. Its base is evaluated again, so that the variables in that count as this service's access.
    fn service(&mut self, file: &Yaml, key: &str, origin: Origin<'_>) -> Result<Value, ReferenceError> {
        let mut fields = Map::new();
        for (name, field) in self.document.node(&file.value, "").get("services").get(key).entries() {
            if !is_foreign_extension(name) {
                fields.insert(name.to_owned(), self.interpolate(&field, origin));
            }
        }

        let extends = fields.remove("extends").unwrap_or_default();
        let mut service = Value::Object(fields);
        merge::normalize(&mut service);
        self.pass_variables(&mut service, origin);
        if extends.is_null() {
            return Ok(service);
        }

        let mut base = self.base(file, &extends, origin)?;
        let prefix = ["services".to_owned(), key.to_owned()];
        for path in file.cleared.iter().filter_map(|path| path.strip_prefix(&prefix)) {
            if !path.is_empty() {
                merge::clear(&mut base, path);
            }
        }

        merge::merge(&mut base, service);
        Ok(base)
    }

    fn base(&mut self, file: &Yaml, extends: &Value, origin: Origin<'_>) -> Result<Value, ReferenceError> {
        if origin.depth >= MAX_DEPTH {
            return Err(ReferenceError::DeepExtends);
        }

        let origin = Origin { depth: origin.depth + 1, ..origin };
        let key = extends.as_str().or(extends["service"].as_str()).ok_or(ReferenceError::NoServiceKey)?;

        let Some(name) = extends["file"].as_str() else {
            if file.value["services"].get(key).is_none() {
                return Err(ReferenceError::UnknownService { key: key.to_owned() });
            }

            return self.service(file, key, origin);
        };

        let path = origin.dir.join(name);
        let other = self.read(&path)?;
        if other.value["services"].get(key).is_none() {
            return Err(ReferenceError::UnknownServiceInFile { name: name.to_owned(), key: key.to_owned() });
        }

        let dir = parent_dir(&path);
        let mut base = self.service(&other, key, Origin { dir, ..origin })?;
        merge::rebase_service(&mut base, dir);
        Ok(base)
    }

    fn include(&mut self, entry: &Node<'_>, origin: Origin<'_>) -> Result<Value, ReferenceError> {
        self.includes += 1;
        if origin.depth >= MAX_DEPTH || self.includes > MAX_INCLUDES {
            return Err(ReferenceError::TooManyIncludes);
        }

        let names = if entry.value.is_object() {
            let [path, ..] = entry.only(["path", "project_directory", "env_file"]);
            path.texts()
        } else {
            entry.texts()
        };

        let mut files = Vec::new();
        for name in &names {
            if merge::is_remote(name) {
                return Err(ReferenceError::Remote);
            }

            files.push(self.read(&origin.dir.join(name))?);
        }

        let first = origin.dir.join(names.first().ok_or(ReferenceError::NoPath)?);
        let dir = match entry.get("project_directory").text() {
            Some(dir) => origin.dir.join(dir),
            None => parent_dir(&first).to_owned(),
        };

        let defaults = self.included_variables(&entry.get("env_file"), &dir, origin)?;
        let mut project = self.project(&files, Origin { dir: &dir, defaults: &defaults, depth: origin.depth + 1 });
        merge::rebase_project(&mut project, &dir);
        Ok(project)
    }

    fn included_variables(
        &self,
        env_file: &Node<'_>,
        dir: &Path,
        origin: Origin<'_>,
    ) -> Result<BTreeMap<String, String>, FileError> {
        let mut paths: Vec<_> = env_file.texts().iter().map(|name| origin.dir.join(name)).collect();
        if paths.is_empty() && dir.join(".env").is_file() {
            paths.push(dir.join(".env"));
        }

        let mut variables = BTreeMap::new();
        for path in paths {
            let text = self.document.sources.read(&path).map_err(FileError::reading(&path))?;
            self.document.variables.parse_env_file_into(&text, &mut variables).map_err(FileError::reading(&path))?;
        }

        variables.extend(origin.defaults.clone());
        Ok(variables)
    }

    fn read(&mut self, path: &Path) -> Result<Rc<Yaml>, FileError> {
        let real = self.document.sources.resolve(path).map_err(FileError::reading(path))?;
        self.document.request(Access::Mount { path: real.clone(), is_writable: false });
        if let Some(file) = self.files.get(&real) {
            return Ok(Rc::clone(file));
        }

        let text = self.document.sources.read_resolved(&real).map_err(FileError::reading(path))?;
        let file = Rc::new(Yaml::parse(&text).map_err(FileError::reading(path))?);
        self.files.insert(real, Rc::clone(&file));
        Ok(file)
    }

    /// Gives the variables and build arguments without a value that of the project's variable, if it is set.
    fn pass_variables(&mut self, service: &mut Value, origin: Origin<'_>) {
        for pointer in ["/environment", "/build/args"] {
            let Some(Value::Object(entries)) = service.pointer_mut(pointer) else { continue };
            for (name, value) in entries.iter_mut().filter(|(_, value)| value.is_null()) {
                if let Some(text) = self.document.variables.get(name).or(origin.defaults.get(name))
                    && self.reserve(text.len())
                {
                    *value = text.as_str().into();
                }
            }
        }
    }

    fn interpolate(&mut self, node: &Node<'_>, origin: Origin<'_>) -> Value {
        if !self.reserve(size_of::<Value>()) {
            return Value::Null;
        }

        match node.value {
            Value::String(text) => {
                let expanded = node.check(self.document.variables.expand(text, origin.defaults));
                expanded.filter(|text| self.reserve(text.len())).into()
            }
            Value::Array(_) => node.items().iter().map(|item| self.interpolate(item, origin)).collect(),
            Value::Object(_) => {
                let mut entries = Map::new();
                for (key, child) in node.entries() {
                    self.size += key.len();
                    entries.insert(key.to_owned(), self.interpolate(&child, origin));
                }
                entries.into()
            }
            scalar => scalar.clone(),
        }
    }

    fn reserve(&mut self, bytes: usize) -> bool {
        self.size += bytes;
        self.size <= MAX_SIZE
    }
}
