//! Keeps the workload table up to date, parsing only the files that change.
//!
//! The last usable form of each file is saved in the state directory, so a broken file keeps it across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_daemon::report::{Diagnostic, Report};
use nova_model::Table;
use nova_proto::ids::TenantId;

use super::error::DirectoryError;
use super::file_set::{FileSet, problem};
use super::ledger::NodeId;
use super::state_dir::StateDir;
use super::table::restore_rows;
use crate::compile::TenantTables;
use crate::workloads::{by_tenant, is_usable, most_common, other_trust_domain, parse_file, tenant_of};

/// The files of a workload table.
#[derive(Default)]
pub(super) struct WorkloadCache {
    /// The files of a directory by tenant, or a single file under `None`.
    files: BTreeMap<Option<TenantId>, CachedFile>,
    /// The trust domain in force. It changes only once no file has it, so that one tenant cannot change it for all.
    trust_domain: Option<String>,
}

#[derive(Default)]
struct CachedFile {
    path: PathBuf,
    /// The text that was last parsed.
    text: Option<Arc<str>>,
    /// The errors in that text.
    problems: Vec<Diagnostic>,
    /// A usable form that is not saved yet, or has another trust domain than the one in force.
    proposed: Option<Form>,
    in_force: Option<Form>,
}

/// A usable version of a file.
struct Form {
    /// Its text, including the rows that were restored into it.
    text: Arc<str>,
    table: TenantTables,
}

impl WorkloadCache {
    /// Restores the forms that the previous run has saved. `path` is the location of the table.
    pub(super) fn restore(path: &Path, state_dir: &StateDir) -> Self {
        let mut cache = Self::default();
        for (tenant, text) in state_dir.load_tables() {
            let path = tenant.as_ref().map_or(path.to_owned(), |tenant| path.join(format!("{tenant}.yaml")));

            let mut file = CachedFile::default();
            file.parse(&path, &text.into(), tenant.as_ref());
            file.in_force = file.proposed.take();

            // The errors of a saved form are reported only if the file still has them.
            if !std::mem::take(&mut file.problems).is_empty() {
                file.text = None;
            }
            cache.files.insert(tenant, file);
        }

        cache.choose_trust_domain();
        cache
    }

    /// Returns the names of the tenants' files that have a form in force.
    pub(super) fn file_names(&self) -> BTreeSet<String> {
        self.files.keys().flatten().map(|tenant| format!("{tenant}.yaml")).collect()
    }

    /// Parses the changed files, and returns the table in force.
    ///
    /// # Errors
    /// Fails if no file has ever been usable, or a form cannot be saved.
    pub(super) fn update(
        &mut self,
        inputs: &FileSet,
        state_dir: &StateDir,
        problems: &mut Vec<Diagnostic>,
    ) -> Result<TenantTables, DirectoryError> {
        problems.extend(inputs.listing_problem());
        if inputs.is_listed() {
            let is_complete = self.parse_files(inputs, problems);
            if is_complete || !self.has_other_layout(inputs) {
                self.remove_deleted(inputs, state_dir)?;
            } else {
                self.keep_layout(inputs, problems);
            }
        }

        self.choose_trust_domain();
        let Some(trust_domain) = &self.trust_domain else {
            problems.extend(self.files.values().flat_map(|file| &file.problems).cloned());
            return Err(DirectoryError::NoInput(Report { problems: problems.clone() }));
        };

        let has_trust_domain = |form: &&Form| form.table.trust_domain == *trust_domain;
        let model = self.files.values().find(|file| file.latest().filter(has_trust_domain).is_some());
        let model = model.map(|file| file.path.clone()).unwrap_or_default();

        let mut table = TenantTables { trust_domain: trust_domain.clone(), tenants: BTreeMap::new() };
        for (tenant, file) in &mut self.files {
            file.adopt(tenant.as_ref(), trust_domain, state_dir)?;
            problems.extend_from_slice(&file.problems);
            if file.latest().is_some_and(|form| !has_trust_domain(&form)) {
                problems.push(other_trust_domain(&file.path, &model));
            }

            // A restored row has not passed the check for other tenants.
            let parts = file.in_force.iter().filter(has_trust_domain).flat_map(|form| &form.table.tenants);
            for (name, part) in parts.filter(|(name, _)| tenant.as_ref().is_none_or(|own| own.as_str() == *name)) {
                table.tenants.insert(name.clone(), Arc::clone(part));
            }
        }

        Ok(table)
    }

    /// Returns whether every listed file has a usable form.
    fn parse_files(&mut self, inputs: &FileSet, problems: &mut Vec<Diagnostic>) -> bool {
        let mut listed = Vec::new();
        if inputs.is_directory() {
            let files = by_tenant(inputs.present(), problems);
            listed.extend(files.into_iter().filter_map(|(tenant, path)| Some((Some(tenant), path?))));
        } else {
            listed.extend(inputs.present().map(|path| (None, path)));
        }

        let mut usable_count = 0;
        for (tenant, path) in listed {
            match inputs.text(path) {
                Ok(text) => {
                    let file = self.files.entry(tenant.clone()).or_default();
                    file.parse(path, text, tenant.as_ref());
                    usable_count += usize::from(file.latest().is_some());
                }
                Err(problem) => problems.push(*problem),
            }
        }

        usable_count == inputs.present().count()
    }

    /// Returns whether the table in force is one file although `inputs` is a directory, or the reverse.
    fn has_other_layout(&self, inputs: &FileSet) -> bool {
        let is_directory = inputs.is_directory();
        self.files.iter().any(|(tenant, file)| tenant.is_some() != is_directory && file.in_force.is_some())
    }

    /// Discards the files of a new layout. They have no last forms, so one error would remove a running tenant.
    fn keep_layout(&mut self, inputs: &FileSet, problems: &mut Vec<Diagnostic>) {
        let is_directory = inputs.is_directory();
        for (_, file) in self.files.extract_if(.., |tenant, _| tenant.is_some() == is_directory) {
            problems.extend(file.problems);
        }

        problems.push(problem(inputs.path(), "it replaces the previous table only once all of it is usable"));
    }

    /// Forgets the files that count as deleted, and those of a previous layout.
    fn remove_deleted(&mut self, inputs: &FileSet, state_dir: &StateDir) -> Result<(), DirectoryError> {
        let is_directory = inputs.is_directory();
        let known: BTreeSet<_> = inputs.names().filter_map(|name| tenant_of(Path::new(name)).ok()).collect();
        let is_deleted = |tenant: &&Option<TenantId>| match tenant {
            Some(tenant) => !is_directory || !known.contains(tenant),
            None => is_directory,
        };

        for tenant in Vec::from_iter(self.files.keys().filter(is_deleted).cloned()) {
            state_dir.delete_table(tenant.as_ref())?;
            self.files.remove(&tenant);

            if is_directory && let Some(tenant) = tenant {
                tracing::info!(%tenant, "removing the tenant's workloads, because its file is deleted");
            }
        }

        Ok(())
    }

    fn choose_trust_domain(&mut self) {
        let forms = self.files.values().filter_map(CachedFile::latest);
        if !forms.clone().any(|form| Some(&form.table.trust_domain) == self.trust_domain.as_ref())
            && let Some(domain) = most_common(forms.map(|form| form.table.trust_domain.as_str()))
        {
            self.trust_domain = Some(domain.to_owned());
        }
    }
}

impl CachedFile {
    /// Parses `text` unless it is unchanged. Its invalid rows keep their last valid form.
    fn parse(&mut self, path: &Path, text: &Arc<str>, tenant: Option<&TenantId>) {
        let previous = self.text.replace(Arc::clone(text));
        let is_unchanged = previous.is_some_and(|previous| Arc::ptr_eq(&previous, text) || previous == *text);
        if is_unchanged && self.path.as_os_str() == path.as_os_str() {
            return;
        }
        path.clone_into(&mut self.path);

        let (table, report) = parse_file(path, text, tenant);
        self.problems.clone_from(&report.problems);
        let Some(mut table) = table else { return };

        let mut text = Arc::clone(text);
        if !report.is_empty()
            && let Some(last) = self.latest()
            && let Some((restored, restored_text)) = restore_rows(&text, &table, &last.text)
        {
            table = restored;
            text = restored_text.into();
        }

        if is_usable(&table, &report) {
            let previous = self.latest().map(|form| form.table.clone()).unwrap_or_default();
            self.proposed = Some(Form { text, table: TenantTables::new(&table, &previous) });
        }

        self.problems.extend(invalid_nodes(path, &table).problems);
    }

    /// Saves the proposed form and puts it in force, if it has `trust_domain`.
    fn adopt(
        &mut self,
        tenant: Option<&TenantId>,
        trust_domain: &str,
        state_dir: &StateDir,
    ) -> Result<(), DirectoryError> {
        if let Some(form) = self.proposed.as_ref().filter(|form| form.table.trust_domain == trust_domain) {
            state_dir.save_table(tenant, &form.text)?;
            self.in_force = self.proposed.take();
        }
        Ok(())
    }

    fn latest(&self) -> Option<&Form> {
        self.proposed.as_ref().or(self.in_force.as_ref())
    }
}

/// Reports the rows whose node cannot have a bundle.
pub(super) fn invalid_nodes(path: &Path, table: &Table) -> Report {
    let mut report = Report::default();
    for row in &table.endpoints {
        let Some(node) = &row.node else { continue };
        let Err(error) = node.parse::<NodeId>() else { continue };

        report.push(Diagnostic {
            file: path.display().to_string(),
            line: row.position.line,
            column: row.position.column,
            subject: format!("node {node:?}"),
            message: error.to_string(),
            remedy: "rename the node; it gets no bundle".to_owned(),
            code: None,
        });
    }

    report
}
