//! The copy of the workspace in which each guard is a switch.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};

use super::{LIST, Mutation};

/// The variable of the environment that names the mutation whose guard is off.
pub(crate) const CHOSEN: &str = "NOVA_MUTATION";

const MANIFEST: &str = "Cargo.toml";

/// Folders that hold nothing to build from.
const NOT_COPIED: [&str; 2] = [".git", "target"];

/// The copy.
pub(crate) struct Copy {
    /// Its workspace.
    pub(crate) root: PathBuf,
    /// What is built of it.
    pub(crate) target: PathBuf,
    /// What all builds of this workspace share: the compiled crates of others are in there.
    pub(crate) build: PathBuf,
}

/// A text of the sources that is replaced.
struct Switch {
    place: Range<usize>,
    text: String,
}

impl Copy {
    /// Makes the copy, or brings the one of the last time up to date: files that stay the same are not written, and so not
    /// compiled again.
    pub(crate) fn make(mutations: &[Mutation]) -> anyhow::Result<Self> {
        let build = std::env::current_exe()?.ancestors().nth(3).context("target/<profile>/deps")?.to_owned();
        let target = build.join("nova-mutations");
        let copy = Self { root: target.join("workspace"), target, build };
        follow(Path::new(""), &copy.root, &changed_files(mutations)?)?;
        Ok(copy)
    }
}

/// Checks, without compiling, that each guard occurs once, overlaps no other guard and names exactly one test.
pub(crate) fn check(mutations: &[Mutation]) -> anyhow::Result<()> {
    changed_files(mutations)?;
    let files = files("")?;
    for Mutation { name, test, .. } in mutations {
        let (module, function) = test.rsplit_once("::").unwrap_or(("", test));
        let (module, signature) = (module.replace("::", "/"), format!("fn {function}("));
        let candidates = files.iter().filter(|(path, _)| path.to_string_lossy().contains(&module));
        let found = candidates.filter(|(_, text)| text.contains(&signature)).count();
        ensure!(found == 1, "mutation {name:?}: {found} tests are named {test}; update {LIST}");
    }
    Ok(())
}

/// Returns the files that differ in the copy.
fn changed_files(mutations: &[Mutation]) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let sources = files("src")?.into_iter().map(|(path, text)| (path, Source::new(text))).collect();
    let mut switches = BTreeMap::<&Path, Vec<Switch>>::new();
    for mutation in mutations {
        let (file, place) =
            only_place(&sources, &mutation.guard).map_err(|error| anyhow!("mutation {:?}: {error}", mutation.name))?;
        switches.entry(file).or_default().push(Switch { place, text: switch(mutation) });
    }
    let mut changed = BTreeMap::from([(PathBuf::from(MANIFEST), manifest_of_copy()?)]);
    for (file, switches) in switches {
        changed.insert(file.to_owned(), with_switches(&sources[file].text, switches)?);
    }
    Ok(changed)
}

/// A file of the workspace.
pub(crate) fn read(path: &str) -> anyhow::Result<String> {
    fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())
}

/// To cargo, crates of the same name, version and place in their workspace are the same: without a version of its own, what is
/// built of the copy would take the place of the real crates.
fn manifest_of_copy() -> anyhow::Result<String> {
    let mut manifest: toml::Table = read(MANIFEST)?.parse()?;
    manifest["workspace"]["package"]["version"] = "0.0.0-mutations".into();
    Ok(manifest.to_string())
}

fn workspace() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// A source file, and the same without white space, in which guards are looked for.
struct Source {
    text: String,
    letters: String,
    /// Where each byte of `letters` stands in `text`.
    places: Vec<usize>,
}

impl Source {
    fn new(text: String) -> Self {
        let letters = text.char_indices().filter(|(_, letter)| !letter.is_whitespace());
        let places = letters.flat_map(|(at, letter)| at..at + letter.len_utf8()).collect();
        Self { letters: without_space(&text), text, places }
    }

    fn find(&self, guard: &str) -> impl Iterator<Item = Range<usize>> {
        let guard = without_space(guard);
        let found: Vec<_> = self.letters.match_indices(&guard).map(|(at, _)| at).collect();
        found.into_iter().map(move |at| self.places[at]..self.places[at + guard.len() - 1] + 1)
    }
}

fn without_space(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_whitespace()).collect()
}

/// Reads the Rust files in a subdirectory of each workspace member, by relative path.
fn files(subdirectory: &str) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let manifest: toml::Table = read(MANIFEST)?.parse()?;
    let members = manifest["workspace"]["members"].as_array().context("members of the workspace")?;
    let mut sources = BTreeMap::new();
    for member in members.iter().filter_map(toml::Value::as_str) {
        let dir = Path::new(member).join(subdirectory);
        if workspace().join(&dir).is_dir() {
            collect(&dir, &mut sources)?;
        }
    }
    Ok(sources)
}

fn collect(folder: &Path, sources: &mut BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
    for entry in fs::read_dir(workspace().join(folder)).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect(&path, sources)?;
        } else if path.extension().is_some_and(|kind| kind == "rs") {
            sources.insert(path, fs::read_to_string(entry.path())?);
        }
    }
    Ok(())
}

/// Where the guard stands, or what to do when that is not one place.
fn only_place<'s>(sources: &'s BTreeMap<PathBuf, Source>, guard: &str) -> Result<(&'s Path, Range<usize>), String> {
    let mut places: Vec<_> =
        sources.iter().flat_map(|(path, source)| source.find(guard).map(|place| (path.as_path(), place))).collect();
    match (places.pop(), places.is_empty()) {
        (Some(place), true) => Ok(place),
        (None, _) => Err(format!(
            "the guard `{guard}` is not in the sources any more: look what does its work now, and write that into {LIST} as it \
             stands there; take the mutation out only if nothing has to do it"
        )),
        (Some((last, _)), false) => {
            let files: Vec<_> = places.iter().map(|(file, _)| *file).chain([last]).map(Path::display).collect();
            let files = files.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Err(format!(
                "the guard `{guard}` stands in several places ({files}): write more of what is around it into {LIST}"
            ))
        }
    }
}

fn switch(Mutation { name, guard, without, .. }: &Mutation) -> String {
    let is_off = format!("::std::env::var_os({CHOSEN:?}).is_some_and(|chosen| chosen == {name:?})");
    let choice = format!("if {is_off} {{ {without} }} else {{ {guard} }}");
    // An expression must stay one, whatever stands around it.
    if guard.ends_with('}') { choice } else { format!("({choice})") }
}

fn with_switches(text: &str, mut switches: Vec<Switch>) -> anyhow::Result<String> {
    switches.sort_by_key(|switch| switch.place.start);
    let (mut changed, mut done) = (String::new(), 0);
    for Switch { place, text: switch } in switches {
        let Some(between) = text.get(done..place.start) else {
            bail!("the guard `{}` is a part of another one in {LIST}: write less of one of them", &text[place]);
        };
        changed.extend([between, &switch]);
        done = place.end;
    }
    changed.push_str(&text[done..]);
    Ok(changed)
}

/// Brings a folder of the copy up to date with the same one of the workspace, but for the files of `changed`.
fn follow(folder: &Path, root: &Path, changed: &BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
    let (from, to) = (workspace().join(folder), root.join(folder));
    fs::create_dir_all(&to)?;
    for gone in fs::read_dir(&to)?.flatten().filter(|old| !from.join(old.file_name()).exists()) {
        if gone.file_type()?.is_dir() { fs::remove_dir_all(gone.path())? } else { fs::remove_file(gone.path())? }
    }
    for entry in fs::read_dir(&from)? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            if !NOT_COPIED.iter().any(|name| entry.file_name() == *name) && !root.starts_with(entry.path()) {
                follow(&path, root, changed)?;
            }
            continue;
        }
        let wanted = match changed.get(&path) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(entry.path())?,
        };
        let copy = root.join(&path);
        if fs::read(&copy).ok().as_ref() != Some(&wanted) {
            fs::write(&copy, wanted)?;
            fs::set_permissions(&copy, entry.metadata()?.permissions())?;
        }
    }
    Ok(())
}
