//! Loads source files for the architecture tests, with comments and test modules stripped.

pub(crate) mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The directory of each workspace member, by package name.
static MEMBER_DIRS: LazyLock<BTreeMap<String, String>> =
    LazyLock::new(|| members().into_iter().map(|dir| (package_name(&dir), dir)).collect());

/// A Rust source file.
pub(crate) struct Source {
    /// Workspace-relative path.
    pub(crate) path: String,
    /// The top-level module that the file belongs to.
    pub(crate) module: String,
    /// Source text without comments and test modules.
    pub(crate) code: String,
    /// Module path segments: `["dial"]` for `src/dial.rs` and `src/dial/mod.rs`, `["dial", "http"]` for
    /// `src/dial/http.rs`, and empty for the crate root.
    module_path: Vec<String>,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        let relative = path.split_once("src/").map_or(path, |(_, relative)| relative);
        let mut module_path: Vec<String> =
            relative.trim_end_matches(".rs").trim_end_matches("/mod").split('/').map(str::to_owned).collect();
        let module = module_path[0].clone();
        module_path.retain(|part| !["lib", "main"].contains(&part.as_str()));
        Self { path: path.to_owned(), module, code: strip_comments_and_tests(text), module_path }
    }

    /// Returns the segments of the file's module path.
    pub(crate) fn module_path(&self) -> &[String] {
        &self.module_path
    }

    /// Returns whether `path` starts with this file's module path or with a type name, and its remaining segments occur
    /// in the file.
    pub(crate) fn defines(&self, path: &[&str]) -> bool {
        let common_len = self.module_path.iter().zip(path).take_while(|(own, segment)| own == *segment).count();
        let is_own = common_len > 0 && common_len == self.module_path.len();
        let is_type = path[0].starts_with(|first: char| first.is_uppercase());
        (is_own || is_type) && path[common_len..].iter().all(|name| contains_token(&self.code, name))
    }
}

/// Returns whether `token` occurs in `code` other than as the suffix of a longer identifier.
pub(crate) fn contains_token(code: &str, token: &str) -> bool {
    code.match_indices(token)
        .any(|(offset, _)| !code[..offset].ends_with(|before: char| before.is_alphanumeric() || before == '_'))
}

fn strip_comments_and_tests(text: &str) -> String {
    // An out-of-line test module may be declared anywhere. An inline one is the last item in its file.
    let text = text.replace("#[cfg(test)]\npub(crate) mod ", "#[cfg(test)]\nmod ");
    let mut rest = text.as_str();
    let mut code = String::new();
    while let Some((before, tests)) = rest.split_once("#[cfg(test)]\nmod ") {
        code.push_str(before);
        rest = tests.split_once('\n').filter(|(name, _)| name.ends_with(';')).map_or("", |(_, after)| after);
    }

    code.push_str(rest);
    code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// Returns the non-test sources of the crate in `dir`.
pub(crate) fn crate_sources(dir: &str) -> Vec<Source> {
    let mut sources = Vec::new();
    // This crate links the supervisor's `main.rs` again.
    let dir = if dir == "supervisor/kube" { "supervisor" } else { dir };
    collect(&root().join(dir).join("src"), &mut sources);
    assert!(!sources.is_empty(), "{dir} has no sources");
    sources
}

fn collect(dir: &Path, sources: &mut Vec<Source>) {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path()).collect();
    paths.sort();

    for path in paths {
        let relative = path.strip_prefix(root()).unwrap().display().to_string();
        if path.ends_with("tests") || relative.ends_with("tests.rs") {
            continue;
        }

        if path.is_dir() {
            collect(&path, sources);
        } else if relative.ends_with(".rs") {
            sources.push(Source::new(&relative, &std::fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Reads a file by its workspace-relative path.
pub(crate) fn document(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

fn manifest(dir: &str) -> toml::Table {
    std::fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap().parse().unwrap()
}

/// Returns the directories of the workspace members.
pub(crate) fn members() -> Vec<String> {
    manifest(".")["workspace"]["members"].clone().try_into().unwrap()
}

/// Returns the directories of the workspace crates among the [`dependencies`] of the crate in `dir`.
pub(crate) fn linked_members(dir: &str) -> Vec<String> {
    dependencies(dir).iter().filter_map(|name| MEMBER_DIRS.get(name)).cloned().collect()
}

/// Returns the dependencies of the crate in `dir` and of the workspace crates that it uses, without dev-dependencies.
pub(crate) fn dependencies(dir: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut pending = vec![dir];
    while let Some(dir) = pending.pop() {
        for name in direct_dependencies(&manifest(dir)) {
            if names.insert(name.clone()) {
                pending.extend(MEMBER_DIRS.get(&name).map(String::as_str));
            }
        }
    }

    names
}

/// Returns the package names in a manifest, or in one of its `[target]` tables.
fn direct_dependencies(table: &toml::Table) -> Vec<String> {
    let mut names = Vec::new();
    for (key, entry) in entries(table, "dependencies").chain(entries(table, "build-dependencies")) {
        let renamed_from = entry.get("package").and_then(toml::Value::as_str);
        names.push(renamed_from.unwrap_or(key).to_owned());
    }

    for (_, target) in entries(table, "target") {
        names.extend(direct_dependencies(target.as_table().unwrap()));
    }
    names
}

fn entries<'a>(table: &'a toml::Table, key: &str) -> impl Iterator<Item = (&'a String, &'a toml::Value)> {
    table.get(key).and_then(toml::Value::as_table).into_iter().flatten()
}

fn package_name(dir: &str) -> String {
    manifest(dir)["package"]["name"].as_str().unwrap().to_owned()
}

/// Returns the text of every Rust file of the workspace members, including tests, by relative path.
pub(crate) fn rust_files() -> BTreeMap<String, String> {
    let mut pending: Vec<PathBuf> = members().iter().map(|member| root().join(member)).collect();
    let mut files = BTreeMap::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let relative = path.strip_prefix(root()).unwrap().display().to_string();
            files.insert(relative, std::fs::read_to_string(path).unwrap());
        }
    }

    files
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}
