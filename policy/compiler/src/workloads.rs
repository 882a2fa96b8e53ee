//! A workload table that is a directory, in which `TENANT.yaml` holds the settings and the pods of one tenant.
//!
//! The file's name gives its tenant even if the file is broken. That tenant then has no pods, so no error can leave its
//! pods without their ceilings.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use nova_daemon::report::{Diagnostic, Report};
use nova_model::yaml::Position;
use nova_model::{DEV_TRUST_DOMAIN, Table};
use nova_proto::ids::TenantId;

/// Parses the files of a directory into one table. Each file comes with its text, or the reason why it has none.
///
/// If a file is unusable, the table is empty and the report is not, as for a single file. Unlike a controller, this also
/// reports the pod UIDs and addresses that two files share.
pub fn parse_directory(files: &[(PathBuf, Result<&str, Report>)]) -> (Table, Report) {
    let mut report = Report::default();
    let paths = files.iter().map(|(path, _)| path.as_path());
    let texts: HashMap<_, _> = files.iter().map(|(path, text)| (path.as_path(), text)).collect();

    let mut tables = Vec::new();
    for (tenant, path) in by_tenant(paths, &mut report.problems) {
        let Some(path) = path else { continue };
        let (table, problems) = match texts[path] {
            Ok(text) => parse_file(path, text, Some(&tenant)),
            Err(problems) => (None, problems.clone()),
        };

        tables.extend(table.filter(|table| is_usable(table, &problems)).map(|table| (path, table)));
        report.append(problems);
    }

    let trust_domain = most_common(tables.iter().map(|(_, table)| table.trust_domain.as_str()));
    let mut merged = Table::new(trust_domain.unwrap_or(DEV_TRUST_DOMAIN), Vec::new());
    let (tables, others): (Vec<_>, Vec<_>) =
        tables.into_iter().partition(|(_, table)| table.trust_domain == merged.trust_domain);

    if let Some((model, _)) = tables.first() {
        for (path, _) in others {
            report.push(other_trust_domain(path, model));
        }
    }
    if tables.len() < files.len() {
        return (merged, report);
    }

    let mut owners = HashMap::new();
    for (path, table) in tables {
        report_shared_values(path, &table, &mut owners, &mut report);
        merged.endpoints.extend(table.endpoints);
        merged.tenants.extend(table.tenants);
    }

    (merged, report)
}

/// Lists the `*.yaml` and `*.yml` files of a directory, except for hidden ones. Any other path is returned as it is.
///
/// # Errors
/// Fails if the directory cannot be read, or has no file that is named after a tenant.
pub fn list_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let remedy = "for no workloads, write a TENANT.yaml with `endpoints: []`";
    let files = crate::listing::yaml_files(path, remedy)?;

    if files.iter().any(|file| file == path || tenant_of(file).is_ok()) {
        Ok(files)
    } else {
        Err(io::Error::other(format!("none of its files is named after a tenant; {remedy}")))
    }
}

/// Returns the file of each tenant, or `None` if it has several. Reports those, and files that name no tenant.
pub(crate) fn by_tenant<'a>(
    paths: impl Iterator<Item = &'a Path>,
    problems: &mut Vec<Diagnostic>,
) -> BTreeMap<TenantId, Option<&'a Path>> {
    let mut files = BTreeMap::new();
    for path in paths {
        match tenant_of(path) {
            Ok(tenant) if files.contains_key(&tenant) => {
                let message = format!("tenant {tenant} has two files, so neither applies");
                problems.push(diagnostic(path, Position::default(), message, format!("keep only {tenant}.yaml")));
                files.insert(tenant, None);
            }
            Ok(tenant) => _ = files.insert(tenant, Some(path)),
            Err(problem) => problems.push(*problem),
        }
    }

    files
}

/// Returns the tenant that a file of the directory is named after.
pub(crate) fn tenant_of(path: &Path) -> Result<TenantId, Box<Diagnostic>> {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    TenantId::new(stem).map_err(|error| {
        let message = format!("the file's name is not a tenant's: {error}");
        diagnostic(path, Position::default(), message, "rename it to TENANT.yaml".to_owned()).into()
    })
}

/// Parses the valid rows of a file. Returns no table if it belongs to `tenant` and names another.
pub(crate) fn parse_file(path: &Path, text: &str, tenant: Option<&TenantId>) -> (Option<Table>, Report) {
    let (table, mut report) = nova_model::parse_all(&path.display().to_string(), text, DEV_TRUST_DOMAIN);
    let Some(problem) = tenant.and_then(|tenant| other_tenant(path, &table, tenant)) else {
        return (Some(table), report);
    };

    // A full report must not hide the reason why the whole file is unusable.
    report.problems.insert(0, problem);
    (None, report)
}

/// Returns whether the result of [`parse_file`] can take effect. Errors that leave no row would remove every workload.
pub(crate) fn is_usable(table: &Table, report: &Report) -> bool {
    report.is_empty() || !table.endpoints.is_empty()
}

/// Returns the first place where the file of `tenant` names another. Misspelt settings would apply to no pod.
fn other_tenant(path: &Path, table: &Table, tenant: &TenantId) -> Option<Diagnostic> {
    let in_rows = table.endpoints.iter().map(|row| (row.endpoint.workload.tenant.as_str(), row.position));
    let in_settings = table.tenants.keys().map(|name| (name.as_str(), Position::default()));
    let (other, position) = in_rows.chain(in_settings).find(|(name, _)| *name != tenant.as_str())?;

    let message = format!("the file of tenant {tenant} names the tenant {other}, so none of it applies");
    Some(diagnostic(path, position, message, format!("correct the name, or move that part to {other}.yaml")))
}

/// Returns the diagnostic for a file whose trust domain is not the table's, which the file `model` has.
pub(crate) fn other_trust_domain(path: &Path, model: &Path) -> Diagnostic {
    let message = format!("its trust_domain differs from that of {}, so it does not apply", model.display());
    diagnostic(path, Position::default(), message, "set the same trust_domain in every file".to_owned())
}

/// Returns the most frequent of some names.
pub(crate) fn most_common<'a>(names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut counts = BTreeMap::<_, usize>::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }

    counts.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}

/// Reports the pod UIDs and addresses of `table` that `owners` has for another file, and adds the others.
fn report_shared_values<'a>(
    path: &'a Path,
    table: &Table,
    owners: &mut HashMap<String, &'a Path>,
    report: &mut Report,
) {
    for row in &table.endpoints {
        let addresses = row.endpoint.ips().map(|ip| format!("address {ip}"));
        for value in addresses.chain([format!("pod_uid {}", row.endpoint.pod_uid)]) {
            match owners.entry(value) {
                Entry::Vacant(entry) => _ = entry.insert(path),
                Entry::Occupied(entry) if *entry.get() == path => {}
                Entry::Occupied(entry) => {
                    let message = format!("{} is already used in {}", entry.key(), entry.get().display());
                    report.push(diagnostic(path, row.position, message, "assign a unique one".to_owned()));
                }
            }
        }
    }
}

fn diagnostic(path: &Path, position: Position, message: String, remedy: String) -> Diagnostic {
    let Position { line, column } = position;
    Diagnostic { file: path.display().to_string(), line, column, message, remedy, ..Diagnostic::default() }
}
