//! The input files of the directory driver.
//!
//! Each file is debounced by itself, so one that keeps changing delays no other.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_bundle::VerifyKeys;
use nova_daemon::file_watch::{self, Fingerprint};
use nova_daemon::files;
use nova_daemon::report::{Diagnostic, Report};
use nova_engine::data::SiteSources;
use nova_model::yaml::MAX_FILE_BYTES;

use crate::review::{Approval, Gate};
use crate::rules::{MAX_PEM_BYTES, RuleCache};
use crate::site::{SiteFiles, module_name};

/// Time for which a rules file must be absent to count as deleted. Editors and `git checkout` remove files briefly.
const DELETION_DELAY: Duration = Duration::from_secs(5);

/// The locations of the inputs.
pub struct InputPaths {
    /// A directory of rules files, or one file.
    pub rules: PathBuf,
    /// The workload table.
    pub workloads: PathBuf,
    /// The site modules.
    pub site: Vec<PathBuf>,
    /// The private key that signs bundles.
    pub key: PathBuf,
    /// The approvers' keys and the directory of approvals. `None` turns the gate off.
    pub gate: Option<(PathBuf, PathBuf)>,
}

/// The last settled contents of all inputs.
pub(super) struct InputFiles {
    pub(super) paths: InputPaths,
    files: BTreeMap<PathBuf, WatchedFile>,
    rule_files: Vec<PathBuf>,
    approval_files: Vec<PathBuf>,
    pem_files: RefCell<BTreeSet<PathBuf>>,
    /// The rules files that are present or not yet considered deleted, with the time since which each is absent.
    known: BTreeMap<String, Option<Instant>>,
    /// The reason why there are no rules files.
    listing_error: Option<String>,
}

/// The text of a file, `None` if it is not UTF-8, or an error message.
type Contents = Result<Option<Arc<str>>, String>;

#[derive(Default)]
struct WatchedFile {
    /// The version at the previous poll.
    seen: Option<Fingerprint>,
    /// The version that was last read, with its contents.
    read: Option<(Option<Fingerprint>, Contents)>,
}

/// Lists the `*.yaml` and `*.yml` files of a directory, except for hidden ones. Any other path is returned as it is.
///
/// # Errors
/// Fails if the directory cannot be read or has no such file.
pub fn list_rule_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let files = if path.metadata()?.is_dir() { list(path, &["yaml", "yml"])? } else { vec![path.to_owned()] };
    if files.is_empty() {
        Err(io::Error::other("it has no *.yaml file; for no rules, write one with `[]`"))
    } else {
        Ok(files)
    }
}

impl InputFiles {
    /// `known` names the rules files of the previous run.
    pub(super) fn new(paths: InputPaths, known: BTreeSet<String>) -> Self {
        Self {
            paths,
            files: BTreeMap::new(),
            rule_files: Vec::new(),
            approval_files: Vec::new(),
            pem_files: RefCell::default(),
            known: known.into_iter().map(|name| (name, None)).collect(),
            listing_error: None,
        }
    }

    /// Reads the files that have changed and then stayed the same since the previous poll, and returns whether there
    /// were any. With `is_settled`, all changes count at once.
    pub(super) fn poll(&mut self, is_settled: bool) -> bool {
        let mut has_changed = self.list_rules(is_settled);
        let InputPaths { workloads, site, key, gate, .. } = &self.paths;
        self.approval_files = gate.iter().flat_map(|(_, dir)| list(dir, &["json"]).unwrap_or_default()).collect();
        let pem_files = self.pem_files.borrow();
        let paths = self.rule_files.iter().chain(&self.approval_files).chain(pem_files.iter()).chain(site);
        let paths: BTreeSet<_> = paths.chain([workloads, key]).chain(gate.iter().map(|(keys, _)| keys)).collect();
        let count = self.files.len();
        self.files.retain(|path, _| paths.contains(path));
        has_changed |= self.files.len() < count;

        for path in paths {
            has_changed |= self.files.entry(path.clone()).or_default().poll(path, is_settled);
        }

        has_changed
    }

    /// Returns the names of the rules files whose objects may be in force.
    pub(super) fn known_rule_files(&self) -> BTreeSet<String> {
        self.known.keys().cloned().collect()
    }

    /// Parses the changed rules files. A file that is unreadable or recently missing counts as unparsable.
    ///
    /// # Errors
    /// Fails if there has never been a rules file.
    pub(super) fn update_rules(
        &self,
        cache: &mut RuleCache,
        gate: &Gate,
        problems: &mut Vec<Diagnostic>,
    ) -> Result<(), Report> {
        let listing_problem = self.listing_error.as_ref().map(|error| problem(&self.paths.rules, error));
        if self.known.is_empty() {
            return Err(Report { problems: Vec::from_iter(listing_problem) });
        }

        let first = self.rule_files.first().unwrap_or(&self.paths.rules);
        let mut texts = BTreeMap::new();
        let mut unreadable = Report::default();
        for name in self.known.keys() {
            match self.text(&first.with_file_name(name)) {
                Ok(text) => _ = texts.insert(name.as_str(), text),
                Err(problem) => unreadable.problems.push(Diagnostic { file: name.clone(), ..*problem }),
            }
        }

        self.pem_files.borrow_mut().clear();
        let load = |name: &str| {
            self.pem_files.borrow_mut().insert(first.with_file_name(name));
            Ok(files::read(&first.with_file_name(name), MAX_PEM_BYTES as u64)?)
        };

        cache.update(&texts, unreadable, gate.forms(), &load);
        problems.extend(listing_problem);
        Ok(())
    }

    /// Returns the site modules. One that is unreadable or invalid keeps its form in `in_force`.
    ///
    /// # Errors
    /// Fails if such a module has never been in force, because a bundle without it would allow too much.
    pub(super) fn site_modules(
        &self,
        in_force: &SiteSources,
        problems: &mut Vec<Diagnostic>,
    ) -> Result<SiteSources, Report> {
        let mut valid = SiteFiles::default();
        let mut kept = SiteSources::new();
        let mut names = BTreeSet::new();

        for path in &self.paths.site {
            let name = module_name(path).unwrap_or_default();
            let is_first = names.insert(name);
            if self.parse(path, |text| valid.add(path, text), problems).is_some() {
                continue;
            }

            match in_force.get(name) {
                Some(text) if is_first => _ = kept.insert(name.to_owned(), text.clone()),
                _ => return Err(Report { problems: problems.pop().iter().map(without_fallback).collect() }),
            }
        }

        kept.extend(valid.into_sources());
        Ok(kept)
    }

    /// Reads the site modules at once, without waiting for them to settle.
    pub(super) fn read_site_modules(&mut self) {
        for path in &self.paths.site {
            self.files.entry(path.clone()).or_default().poll(path, true);
        }
    }

    /// Returns the approvers and the approvals, or `None` if the gate is off. Unusable files approve nothing.
    pub(super) fn approvals(&self, problems: &mut Vec<Diagnostic>) -> Option<(VerifyKeys, Vec<Approval>)> {
        let (keys, _) = self.paths.gate.as_ref()?;
        let approvers = self.parse(keys, VerifyKeys::from_json, problems).unwrap_or_default();
        let parse = |path: &PathBuf| self.parse(path, |text| serde_json::from_str::<Vec<Approval>>(text), problems);
        Some((
            approvers,
            self.approval_files.iter().filter(|path| self.is_read(path)).filter_map(parse).flatten().collect(),
        ))
    }

    /// Returns the last settled contents of a file.
    pub(super) fn text(&self, path: &Path) -> Result<&Arc<str>, Box<Diagnostic>> {
        match self.files.get(path).and_then(|file| file.read.as_ref()) {
            Some((_, Ok(text))) => text.as_ref().ok_or_else(|| problem(path, "it is not UTF-8").into()),
            Some((_, Err(error))) => Err(problem(path, error).into()),
            None => Err(problem(path, "it is missing or still being written").into()),
        }
    }

    fn is_read(&self, path: &Path) -> bool {
        self.files.get(path).is_some_and(|file| file.read.is_some())
    }

    fn parse<T, E: ToString>(
        &self,
        path: &Path,
        parse: impl FnOnce(&str) -> Result<T, E>,
        problems: &mut Vec<Diagnostic>,
    ) -> Option<T> {
        let parsed =
            self.text(path).and_then(|text| parse(text).map_err(|error| problem(path, &error.to_string()).into()));
        parsed.map_err(|problem| problems.push(*problem)).ok()
    }

    /// Updates the set of rules files, and returns whether one counts as deleted now or the listing error has changed.
    fn list_rules(&mut self, is_settled: bool) -> bool {
        let listing = list_rule_files(&self.paths.rules);
        let error = listing.as_ref().err().map(ToString::to_string);
        let has_new_error = std::mem::replace(&mut self.listing_error, error) != self.listing_error;
        self.rule_files = listing.unwrap_or_default();
        let present: BTreeSet<_> = self.rule_files.iter().filter_map(|path| path.file_name()?.to_str()).collect();
        self.known.extend(present.iter().map(|name| ((*name).to_owned(), None)));
        let count = self.known.len();

        self.known.retain(|name, absent_since| {
            // An empty directory is more likely an unmounted volume than the wish to revoke everything.
            if present.is_empty() || present.contains(name.as_str()) {
                *absent_since = None;
                return true;
            }
            !is_settled && absent_since.get_or_insert_with(Instant::now).elapsed() < DELETION_DELAY
        });

        has_new_error || self.known.len() < count
    }
}

impl WatchedFile {
    fn poll(&mut self, path: &Path, is_settled: bool) -> bool {
        let version = file_watch::fingerprint(path);
        let is_stable = std::mem::replace(&mut self.seen, version) == version;
        if !(is_stable || is_settled) || matches!(&self.read, Some((read, Ok(_))) if *read == version) {
            return false;
        }
        let content = file_watch::read(path, MAX_FILE_BYTES as u64).map_err(|error| error.to_string());
        let content = content.map(|bytes| String::from_utf8(bytes).ok().map(Arc::from));
        self.read.replace((version, content)) != self.read
    }
}

/// Returns a diagnostic about a file that cannot be used.
pub(super) fn problem(path: &Path, cause: &str) -> Diagnostic {
    let file = path.display().to_string();
    let message = format!("failed to load: {cause}");
    let remedy = "repair it; until then it changes nothing".to_owned();
    Diagnostic { file, line: 0, column: 0, subject: String::new(), message, remedy, code: None }
}

fn without_fallback(problem: &Diagnostic) -> Diagnostic {
    Diagnostic { remedy: "repair it; until then no bundle is written".to_owned(), ..problem.clone() }
}

fn list(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut paths = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| {
        let name = path.file_name().and_then(|name| name.to_str()).filter(|name| !name.starts_with('.'));
        name.and_then(|name| name.rsplit_once('.')).is_some_and(|(_, extension)| extensions.contains(&extension))
    });
    paths.sort();
    Ok(paths)
}
