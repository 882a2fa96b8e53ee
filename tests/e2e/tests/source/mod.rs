//! Source files as the architecture test sees them: without comments, strings' contents aside, and without tests.

pub(crate) mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// One file.
pub(crate) struct Source {
    /// Path for messages.
    pub(crate) path: String,
    /// Top-level module of its crate.
    pub(crate) module: String,
    /// Its code.
    pub(crate) code: String,
    /// Its module: `dial` for `src/dial.rs` and `src/dial/mod.rs`, `dial`, `http` for `src/dial/http.rs`, nothing for the root.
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

    /// The names of its module.
    pub(crate) fn module_path(&self) -> &[String] {
        &self.module_path
    }

    /// Whether this path begins with the file's module, or a part of it, and the rest stands in the file.
    pub(crate) fn defines(&self, path: &[&str]) -> bool {
        let common_len = self.module_path.iter().zip(path).take_while(|(own, segment)| own == *segment).count();
        let is_own = common_len > 0 && common_len == self.module_path.len();
        let is_type = path[0].starts_with(|first: char| first.is_uppercase());
        (is_own || is_type) && path[common_len..].iter().all(|name| contains_token(&self.code, name))
    }

    /// Top-level modules of the same crate that this file names.
    pub(crate) fn uses(&self) -> BTreeSet<String> {
        let to_root = "super::".repeat(self.module_path.len());
        let mut found = BTreeSet::new();
        for start in ["crate::", &to_root].into_iter().filter(|start| !start.is_empty()) {
            for (offset, _) in self.code.match_indices(start) {
                if !self.code[..offset].ends_with(|before: char| before.is_alphanumeric() || before == '_' || before == ':')
                {
                    found.extend(first_segments(&self.code[offset + start.len()..]));
                }
            }
        }
        found
    }
}

/// The name at the start of `rest`, or all first names of a `{a::b, c}` group.
fn first_segments(rest: &str) -> Vec<String> {
    let Some(group) = rest.strip_prefix('{') else { return leading_module_name(rest).into_iter().collect() };
    let (mut names, mut depth, mut at_path_start) = (Vec::new(), 0, true);
    for (offset, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => at_path_start = true,
            c if at_path_start && c.is_alphabetic() => {
                names.extend(leading_module_name(&group[offset..]));
                at_path_start = false;
            }
            _ => {}
        }
    }
    names
}

/// A module's name; types and constants of the crate root begin with a capital and are none.
fn leading_module_name(text: &str) -> Option<String> {
    let name: String = text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    name.starts_with(|first: char| first.is_ascii_lowercase()).then_some(name).filter(|name| name != "super")
}

/// Whether `token` stands in `code` as itself, not as the end of a longer name.
pub(crate) fn contains_token(code: &str, token: &str) -> bool {
    code.match_indices(token)
        .any(|(offset, _)| !code[..offset].ends_with(|before: char| before.is_alphanumeric() || before == '_'))
}

fn strip_comments_and_tests(text: &str) -> String {
    // Modules of tests in files of their own may be declared among others; those with a body end their file.
    let (mut rest, mut code) = (text, String::new());
    while let Some((before, tests)) = rest.split_once("#[cfg(test)]\nmod ") {
        code.push_str(before);
        rest = tests.split_once('\n').filter(|(name, _)| name.ends_with(';')).map_or("", |(_, after)| after);
    }
    code.push_str(rest);
    code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// The sources of one crate, without what is compiled for tests only.
pub(crate) fn crate_sources(dir: &str) -> Vec<Source> {
    let mut sources = Vec::new();
    collect(&root().join(dir).join("src"), &mut sources);
    assert!(!sources.is_empty(), "{dir} has no sources");
    sources
}

fn collect(dir: &Path, sources: &mut Vec<Source>) {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(dir).expect("a folder").flatten().map(|entry| entry.path()).collect();
    paths.sort();
    for path in paths {
        let relative = path.strip_prefix(root()).expect("inside the workspace").display().to_string();
        if path.is_dir() {
            collect(&path, sources);
        } else if relative.ends_with(".rs") && !relative.ends_with("/tests.rs") && !relative.contains("/tests/src/tests/") {
            sources.push(Source::new(&relative, &std::fs::read_to_string(&path).expect("a source file")));
        }
    }
}

/// The text of a document of the workspace.
pub(crate) fn document(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect("a document")
}

/// Names in `[dependencies]` of the crate in `folder`.
pub(crate) fn dependencies(dir: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("a manifest");
    let manifest: toml::Table = text.parse().expect("TOML");
    manifest["dependencies"].as_table().expect("a table").keys().cloned().collect()
}

/// Returns the text of every Rust file of the workspace members, including tests, by relative path.
pub(crate) fn rust_files() -> BTreeMap<String, String> {
    let manifest: toml::Table = document("Cargo.toml").parse().expect("TOML");
    let members = manifest["workspace"]["members"].as_array().expect("members");
    let mut pending: Vec<PathBuf> =
        members.iter().map(|member| root().join(member.as_str().expect("a path"))).collect();
    let mut files = BTreeMap::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(std::fs::read_dir(path).expect("a directory").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let relative = path.strip_prefix(root()).expect("inside the workspace").display().to_string();
            files.insert(relative, std::fs::read_to_string(path).expect("a source file"));
        }
    }
    files
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace")
}
