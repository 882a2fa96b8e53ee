//! Creates a copy of the workspace in which each guard can be disabled at run time.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use memchr::memmem;

use super::{GUARDS_FILE, Mutation};

/// Environment variable that names the mutation whose guard is disabled.
pub(crate) const MUTATION_ENV: &str = "NOVA_MUTATION";

const MANIFEST: &str = "Cargo.toml";

/// Directories that the build does not need.
const EXCLUDED_DIRS: [&str; 2] = [".git", "target"];

/// Sources that start our programs with a cleared environment, which would leave their guards enabled.
const LAUNCHERS: [&str; 4] = [
    "frontends/agent/launcher/src/jailed.rs",
    "frontends/local/cli",
    "frontends/local/common/src/client/spawn.rs",
    "relay-guest/src/init/children.rs",
];

/// The expression for a microVM's kernel command line. Linux passes an unknown `NAME=VALUE` in it to init's environment.
const KERNEL_PARAMETERS: &str = "config.kernel_parameters()";

pub(crate) struct WorkspaceCopy {
    /// Root of the copied sources.
    pub(crate) root: PathBuf,
    /// Target directory of the copy.
    pub(crate) target: PathBuf,
    /// Build directory shared with the real workspace, which holds the compiled dependencies.
    pub(crate) build: PathBuf,
}

/// A replacement of a source range.
struct Switch {
    range: Range<usize>,
    text: String,
}

impl WorkspaceCopy {
    /// Creates the copy or updates an existing one. Unchanged files are not rewritten, so they are not recompiled.
    pub(crate) fn create(mutations: &[Mutation]) -> anyhow::Result<Self> {
        let build = std::env::current_exe()?.ancestors().nth(3).context("target/<profile>/deps")?.to_owned();
        let target = build.join("nova-mutations");
        let copy = Self { root: target.join("workspace"), target, build };
        sync_dir(Path::new(""), &copy.root, &changed_files(mutations)?)?;
        Ok(copy)
    }
}

/// Checks, without compiling, that each guard is an expression, occurs once, overlaps no other guard and names exactly
/// one test.
pub(crate) fn check(mutations: &[Mutation]) -> anyhow::Result<()> {
    for mutation in mutations {
        for code in [&mutation.guard, &switch(mutation)] {
            let is_expression = syn::parse_str::<syn::Expr>(code).is_ok();
            ensure!(is_expression, "mutation {:?}: `{code}` is not an expression; update {GUARDS_FILE}", mutation.name);
        }
    }

    changed_files(mutations)?;
    let files = files("")?;
    for Mutation { name, test, .. } in mutations {
        let (module, function) = test.rsplit_once("::").unwrap_or(("", test));
        let module = module.replace("::", "/");
        let signature = format!("fn {function}(");
        let candidates = files.iter().filter(|(path, _)| path.to_string_lossy().contains(&module));
        let found =
            candidates.filter(|(_, text)| memmem::find(text.as_bytes(), signature.as_bytes()).is_some()).count();
        ensure!(found == 1, "mutation {name:?}: {found} tests are named {test}; update {GUARDS_FILE}");
    }

    Ok(())
}

/// Returns the files that differ in the copy.
fn changed_files(mutations: &[Mutation]) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let sources = files("src")?.into_iter().map(|(path, text)| (path, Source::new(text))).collect();
    let mut switches = BTreeMap::<&Path, Vec<Switch>>::new();
    for mutation in mutations {
        let (file, range) = locate_guard(&sources, &mutation.guard)
            .map_err(|error| anyhow!("mutation {:?}: {error}", mutation.name))?;
        switches.entry(file).or_default().push(Switch { range, text: switch(mutation) });
    }

    let (file, range) = locate_guard(&sources, KERNEL_PARAMETERS).map_err(anyhow::Error::msg)?;
    let value = format!("::std::env::var({MUTATION_ENV:?}).unwrap_or_default()");
    let text = format!(r#"format!("{{}} {MUTATION_ENV}={{:?}}", {KERNEL_PARAMETERS}, {value})"#);
    switches.entry(file).or_default().push(Switch { range, text });

    let mut changed = BTreeMap::from([(PathBuf::from(MANIFEST), copy_manifest()?)]);
    for (file, switches) in switches {
        changed.insert(file.to_owned(), with_switches(&sources[file].text, switches)?);
    }

    let keep = format!(".env_clear().envs(::std::env::vars_os().filter(|(name, _)| name == {MUTATION_ENV:?}))");
    for (file, text) in files("")?.into_iter().filter(|(file, _)| LAUNCHERS.iter().any(|path| file.starts_with(path))) {
        let text = changed.entry(file).or_insert(text);
        *text = text.replace(".env_clear()", &keep);
    }

    Ok(changed)
}

/// Reads a file by its workspace-relative path.
pub(crate) fn read(path: &str) -> anyhow::Result<String> {
    fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())
}

/// Returns the root manifest with a distinct version. Cargo identifies a crate by name, version and workspace-relative
/// path, so the copy's artifacts would otherwise overwrite the real ones.
fn copy_manifest() -> anyhow::Result<String> {
    let mut manifest: toml::Table = read(MANIFEST)?.parse()?;
    manifest["workspace"]["package"]["version"] = "0.0.0-mutations".into();
    Ok(manifest.to_string())
}

fn workspace() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.ancestors().nth(2).unwrap().to_owned()
}

/// A source file, with a whitespace-free version that guards are matched against.
struct Source {
    text: String,
    stripped: String,
    /// Offset in `text` of each byte of `stripped`.
    offsets: Vec<usize>,
}

impl Source {
    fn new(text: String) -> Self {
        let stripped = text.char_indices().filter(|(_, c)| !c.is_whitespace());
        let offsets = stripped.flat_map(|(offset, c)| offset..offset + c.len_utf8()).collect();
        Self { stripped: strip_whitespace(&text), text, offsets }
    }

    fn find(&self, guard: &str) -> impl Iterator<Item = Range<usize>> {
        let guard = strip_whitespace(guard);
        let found: Vec<_> = memmem::find_iter(self.stripped.as_bytes(), &guard).collect();
        found.into_iter().map(move |offset| self.offsets[offset]..self.offsets[offset + guard.len() - 1] + 1)
    }
}

fn strip_whitespace(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace()).collect()
}

/// Reads the Rust files in a subdirectory of each workspace member, by relative path.
fn files(subdirectory: &str) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let manifest: toml::Table = read(MANIFEST)?.parse()?;
    let members = manifest["workspace"]["members"].as_array().context("manifest has no workspace members")?;
    let mut sources = BTreeMap::new();
    for member in members.iter().filter_map(toml::Value::as_str) {
        let dir = Path::new(member).join(subdirectory);
        if workspace().join(&dir).is_dir() {
            collect(&dir, &mut sources)?;
        }
    }

    Ok(sources)
}

fn collect(dir: &Path, sources: &mut BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
    for entry in fs::read_dir(workspace().join(dir)).with_context(|| dir.display().to_string())? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect(&path, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(path, fs::read_to_string(entry.path())?);
        }
    }
    Ok(())
}

/// Returns the guard's location, or an error with a remedy unless it occurs exactly once.
fn locate_guard<'s>(sources: &'s BTreeMap<PathBuf, Source>, guard: &str) -> Result<(&'s Path, Range<usize>), String> {
    let mut matches: Vec<_> =
        sources.iter().flat_map(|(path, source)| source.find(guard).map(|range| (path.as_path(), range))).collect();
    match (matches.pop(), matches.is_empty()) {
        (Some(range), true) => Ok(range),
        (None, _) => Err(format!(
            "guard `{guard}` is no longer in the sources; find the code that replaced it and copy it \
             verbatim into {GUARDS_FILE}, or remove the mutation only if the check is no longer needed"
        )),
        (Some((last, _)), false) => {
            let files: Vec<_> = matches.iter().map(|(file, _)| *file).chain([last]).map(Path::display).collect();
            let files = files.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Err(format!(
                "guard `{guard}` occurs more than once ({files}); include more surrounding code in {GUARDS_FILE}"
            ))
        }
    }
}

fn switch(Mutation { name, guard, without, .. }: &Mutation) -> String {
    let is_disabled = format!("::std::env::var_os({MUTATION_ENV:?}).is_some_and(|chosen| chosen == {name:?})");
    let choice = format!("if {is_disabled} {{ {without} }} else {{ {guard} }}");
    // Parenthesize an expression so that it parses as one in any context.
    if guard.ends_with('}') { choice } else { format!("({choice})") }
}

fn with_switches(text: &str, mut switches: Vec<Switch>) -> anyhow::Result<String> {
    switches.sort_by_key(|switch| switch.range.start);
    let mut changed = String::new();
    let mut copied = 0;
    for Switch { range, text: switch } in switches {
        let Some(between) = text.get(copied..range.start) else {
            bail!("guard `{}` overlaps another guard in {GUARDS_FILE}; shorten one of them", &text[range]);
        };
        changed.extend([between, &switch]);
        copied = range.end;
    }

    changed.push_str(&text[copied..]);
    Ok(changed)
}

/// Recursively syncs `dir` from the workspace into the copy, substituting the files in `changed`.
fn sync_dir(dir: &Path, root: &Path, changed: &BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
    let from = workspace().join(dir);
    let to = root.join(dir);
    fs::create_dir_all(&to)?;

    for stale in fs::read_dir(&to)?.flatten().filter(|old| !from.join(old.file_name()).exists()) {
        if stale.file_type()?.is_dir() { fs::remove_dir_all(stale.path())? } else { fs::remove_file(stale.path())? }
    }

    for entry in fs::read_dir(&from)? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            if !EXCLUDED_DIRS.iter().any(|name| entry.file_name() == *name) && !root.starts_with(entry.path()) {
                sync_dir(&path, root, changed)?;
            }
            continue;
        }

        let contents = match changed.get(&path) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(entry.path())?,
        };

        let copy = root.join(&path);
        if fs::read(&copy).ok().as_ref() != Some(&contents) {
            fs::write(&copy, contents)?;
            fs::set_permissions(&copy, entry.metadata()?.permissions())?;
        }
    }

    Ok(())
}
