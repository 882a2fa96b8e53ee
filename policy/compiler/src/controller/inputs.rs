//! The input files of the directory driver.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use nova_bundle::VerifyKeys;
use nova_daemon::files;
use nova_daemon::report::{Diagnostic, Report};
use nova_engine::data::SiteSources;

use super::file_set::{FileSet, WatchedFile, problem, settled_text};
use crate::listing::{files_with_extension, yaml_files};
use crate::review::{Approval, Gate};
use crate::rules::{MAX_PEM_BYTES, RuleCache};
use crate::site::{SiteFiles, module_name};

/// The locations of the inputs.
pub struct InputPaths {
    /// A directory of rules files, or one file.
    pub rules: PathBuf,
    /// The workload table: a directory with one file for each tenant, or one file.
    pub workloads: PathBuf,
    /// The site modules.
    pub site: Vec<PathBuf>,
    /// The private key that signs bundles.
    pub key: PathBuf,
    /// The approvers' keys and the directory of approvals. `None` turns the gate off.
    pub gate: Option<(PathBuf, PathBuf)>,
}

/// The last settled contents of all inputs other than the workload table.
pub(super) struct InputFiles {
    pub(super) paths: InputPaths,
    rules: FileSet,
    files: BTreeMap<PathBuf, WatchedFile>,
    approval_files: Vec<PathBuf>,
    pem_files: RefCell<BTreeSet<PathBuf>>,
}

/// Lists the `*.yaml` and `*.yml` files of a directory, except for hidden ones. Any other path is returned as it is.
///
/// # Errors
/// Fails if the directory cannot be read or has no such file.
pub fn list_rule_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    yaml_files(path, "for no rules, write one with `[]`")
}

impl InputFiles {
    /// `known` names the rules files of the previous run.
    pub(super) fn new(paths: InputPaths, known: BTreeSet<String>) -> Self {
        let rules = FileSet::new(paths.rules.clone(), list_rule_files, known);
        Self { paths, rules, files: BTreeMap::new(), approval_files: Vec::new(), pem_files: RefCell::default() }
    }

    /// Reads the files that have changed and then stayed the same since the previous poll, and returns whether there
    /// were any. With `is_settled`, all changes count at once.
    pub(super) fn poll(&mut self, is_settled: bool) -> bool {
        let mut has_changed = self.rules.poll(is_settled);
        let InputPaths { site, key, gate, .. } = &self.paths;
        let approvals = gate.iter().flat_map(|(_, dir)| files_with_extension(dir, &["json"]).unwrap_or_default());
        self.approval_files = approvals.collect();

        let pem_files = self.pem_files.borrow();
        let paths = self.approval_files.iter().chain(pem_files.iter()).chain(site);
        let paths: BTreeSet<_> = paths.chain([key]).chain(gate.iter().map(|(keys, _)| keys)).collect();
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
        self.rules.names().map(str::to_owned).collect()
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
        let listing_problem = self.rules.listing_problem();
        if self.rules.names().next().is_none() {
            return Err(Report { problems: Vec::from_iter(listing_problem) });
        }

        let mut texts = BTreeMap::new();
        let mut unreadable = Report::default();
        for name in self.rules.names() {
            match self.rules.text(Path::new(name)) {
                Ok(text) => _ = texts.insert(name, text),
                Err(problem) => unreadable.problems.push(*problem),
            }
        }

        self.pem_files.borrow_mut().clear();
        let load = |name: &str| {
            let path = self.rules.sibling(name);
            self.pem_files.borrow_mut().insert(path.clone());
            Ok(files::read(&path, MAX_PEM_BYTES as u64)?)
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

    fn is_read(&self, path: &Path) -> bool {
        self.files.get(path).is_some_and(WatchedFile::is_read)
    }

    fn parse<T, E: ToString>(
        &self,
        path: &Path,
        parse: impl FnOnce(&str) -> Result<T, E>,
        problems: &mut Vec<Diagnostic>,
    ) -> Option<T> {
        let text = settled_text(self.files.get(path), path);
        let parsed = text.and_then(|text| parse(text).map_err(|error| problem(path, &error.to_string()).into()));
        parsed.map_err(|problem| problems.push(*problem)).ok()
    }
}

fn without_fallback(problem: &Diagnostic) -> Diagnostic {
    Diagnostic { remedy: "repair it; until then no bundle is written".to_owned(), ..problem.clone() }
}
