//! Builds the import graph between the files of one crate.
//!
//! A re-export (`pub use`) is not an edge: an import of that name points at the file that defines it. A submodule's use
//! of items from its ancestors is not an edge either, because they form one unit. Test modules and `main` are ignored.

use std::collections::{BTreeMap, BTreeSet};

use super::Source;

/// Maps each file to the files it imports from, with one imported name per edge.
pub(crate) type ImportGraph = BTreeMap<String, BTreeMap<String, String>>;

/// Returns the import graph of a crate's files.
pub(crate) fn import_graph(sources: &[Source]) -> ImportGraph {
    // Binaries next to a library are separate crates.
    let is_lib = sources.iter().any(|source| source.module == "lib");
    let is_in_crate = |source: &&Source| source.module != "bin" && !(is_lib && source.module == "main");
    let files: Files<'_> =
        sources.iter().filter(is_in_crate).map(|source| (source.module_path(), File::read(source))).collect();
    let mut graph = ImportGraph::new();

    for (module, file) in &files {
        for path in file.used_paths(module) {
            let to = defining_module(&files, &path, &mut BTreeSet::new());
            if !module.starts_with(to) {
                let item = path.get(to.len()).map_or("its items", String::as_str);
                let uses = graph.entry(file.display_path.to_owned()).or_default();
                uses.entry(files[to].display_path.to_owned()).or_insert_with(|| item.to_owned());
            }
        }
    }

    graph
}

/// Returns the import graph between sibling modules at every depth, keyed by module path. An import in a submodule
/// counts for each of its ancestors.
pub(crate) fn sibling_graph(sources: &[Source]) -> ImportGraph {
    let modules: BTreeMap<_, _> = sources.iter().map(|source| (&source.path, source.module_path())).collect();
    let mut graph = ImportGraph::new();
    for (file, imports) in import_graph(sources) {
        for (target, item) in imports {
            let from = modules[&file];
            let to = modules[&target];
            if let Some(depth) = from.iter().zip(to).position(|(from, to)| from != to) {
                let edges = graph.entry(from[..=depth].join("::")).or_default();
                edges.entry(to[..=depth].join("::")).or_insert_with(|| format!("{item} in {file}"));
            }
        }
    }

    graph
}

/// Files keyed by module path, such as `["net", "stream"]`.
type Files<'a> = BTreeMap<&'a [String], File<'a>>;

struct File<'a> {
    display_path: &'a str,
    tokens: Vec<&'a str>,
    paths: Vec<Path<'a>>,
    /// Names of its out-of-line submodules.
    submodules: BTreeSet<&'a str>,
}

/// A path in the source, such as `crate::net::stream::Stream`.
struct Path<'a> {
    names: Vec<&'a str>,
    /// Name that a `use` binds the path to.
    binding: &'a str,
    kind: PathKind,
}

#[derive(PartialEq, Eq, Clone, Copy)]
enum PathKind {
    Referenced,
    Imported,
    Reexported,
}

impl<'a> File<'a> {
    fn read(source: &'a Source) -> Self {
        let tokens = tokens(&source.code);
        let submodules =
            tokens.windows(3).filter(|window| window[0] == "mod" && window[2] == ";").map(|window| window[1]);
        Self { display_path: &source.path, submodules: submodules.collect(), paths: paths(&tokens), tokens }
    }

    /// Returns the crate-local items that this file uses, as paths from the crate root.
    fn used_paths(&self, module: &[String]) -> Vec<Vec<String>> {
        let mut found = Vec::new();
        for path in &self.paths {
            let Some(from_root) = self.absolute(module, path) else { continue };
            match path.kind {
                PathKind::Referenced => found.push(from_root),
                PathKind::Reexported if !self.is_used_locally(path.binding) => {}
                PathKind::Reexported | PathKind::Imported => {
                    // For an imported module, count the items that are accessed through it.
                    let members =
                        self.paths.iter().filter(|other| other.names.len() > 1 && other.names[0] == path.binding);
                    let len_before = found.len();
                    found.extend(members.map(|other| {
                        from_root.iter().cloned().chain(other.names[1..].iter().map(ToString::to_string)).collect()
                    }));

                    if found.len() == len_before {
                        found.push(from_root);
                    }
                }
            }
        }

        found
    }

    fn is_used_locally(&self, name: &str) -> bool {
        self.tokens.iter().filter(|token| **token == name).count() > 1
    }

    fn defines(&self, name: &str) -> bool {
        let kinds = ["fn", "struct", "enum", "trait", "type", "const", "static", "mod"];
        self.tokens.windows(2).any(|window| kinds.contains(&window[0]) && window[1] == name)
    }

    /// Resolves `path` relative to the crate root. Returns `None` for paths into other crates and for local names.
    fn absolute(&self, module: &[String], path: &Path<'_>) -> Option<Vec<String>> {
        let to_owned = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        let (first, rest) = path.names.split_first()?;
        let up = path.names.iter().take_while(|name| **name == "super").count();
        match *first {
            _ if path.names.len() == 1 => None,
            "crate" => Some(to_owned(rest)),
            "self" => Some([module, &to_owned(rest)].concat()),
            "super" => Some([&module[..module.len().checked_sub(up)?], &to_owned(&path.names[up..])].concat()),
            name if self.submodules.contains(name) => Some([module, &to_owned(&path.names)].concat()),
            _ => None,
        }
    }
}

/// Returns the module that defines `path`, following re-exports.
fn defining_module<'a>(files: &Files<'a>, path: &[String], visited: &mut BTreeSet<Vec<String>>) -> &'a [String] {
    let (module, file) = (0..=path.len())
        .rev()
        .find_map(|length| files.get_key_value(&path[..length]))
        .expect("a crate has a root, which every path begins with");

    let Some(name) = path.get(module.len()).filter(|_| visited.insert(path.to_vec())) else { return module };
    for import in file.paths.iter().filter(|other| other.kind != PathKind::Referenced) {
        let Some(mut from) = file.absolute(module, import) else { continue };
        if import.binding == "*" {
            from.pop();
            from.push(name.clone());
        } else if import.binding != name {
            continue;
        }

        from.extend_from_slice(&path[module.len() + 1..]);
        let found = defining_module(files, &from, visited);
        if import.binding != "*" || files[found].defines(name) {
            return found;
        }
    }

    module
}

fn tokens(code: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = match rest.find(|c| !is_word(c)) {
            _ if rest.starts_with("::") => 2,
            Some(0) => first.len_utf8(),
            Some(length) => length,
            None => rest.len(),
        };

        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }

    tokens
}

fn paths<'a>(tokens: &[&'a str]) -> Vec<Path<'a>> {
    let mut found = Vec::new();
    let mut pos = 0;
    while pos < tokens.len() {
        let previous = pos.checked_sub(1).map_or("", |previous| tokens[previous]);
        if tokens[pos] == "use" {
            // `pub use` or `pub(crate) use`.
            let kind = if ["pub", ")"].contains(&previous) { PathKind::Reexported } else { PathKind::Imported };
            pos = parse_path_tree(tokens, pos + 1, &[], kind, &mut found);
        } else if is_identifier(tokens[pos]) && ![".", "::"].contains(&previous) {
            pos = parse_path_tree(tokens, pos, &[], PathKind::Referenced, &mut found);
        } else {
            pos += 1;
        }
    }

    found
}

/// Parses one path, including a trailing `{...}` group, and returns the index of the next token.
fn parse_path_tree<'a>(
    tokens: &[&'a str],
    mut pos: usize,
    prefix: &[&'a str],
    kind: PathKind,
    found: &mut Vec<Path<'a>>,
) -> usize {
    let token = |pos: usize| tokens.get(pos).copied().unwrap_or_default();
    let mut names = prefix.to_vec();
    while is_identifier(token(pos)) || token(pos) == "*" {
        names.push(token(pos));
        pos += 1;

        if token(pos) == "::" && (is_identifier(token(pos + 1)) || ["*", "{"].contains(&token(pos + 1))) {
            pos += 1;
            continue;
        }

        let renamed = token(pos) == "as" && kind != PathKind::Referenced;
        if names.last() == Some(&"self") && names.len() > 1 {
            names.pop();
        }

        let binding = if renamed { token(pos + 1) } else { names.last().copied().unwrap_or_default() };
        found.push(Path { names, binding, kind });
        return if renamed { pos + 2 } else { pos };
    }

    if token(pos) != "{" {
        return pos;
    }

    pos += 1;
    while pos < tokens.len() && token(pos) != "}" {
        pos = if token(pos) == "," { pos + 1 } else { parse_path_tree(tokens, pos, &names, kind, found).max(pos + 1) };
    }

    pos + 1
}

fn is_identifier(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphabetic() || first == '_')
}
