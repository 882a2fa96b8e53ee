//! Loads the rules and workload files, and implements `lint` and `compile`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use nova_daemon::files::parent_dir;
use nova_daemon::report::{self, Diagnostic, Report};
use nova_engine::data::{NodeData, SiteSources};
use nova_model::{DEV_TRUST_DOMAIN, Table};
use nova_policy::compile::{Compiled, ceiling_warnings};
use nova_policy::controller::list_rule_files;
use nova_policy::review::{IneffectiveLimit, ineffective_limits, plaintext_warnings};
use nova_policy::rules::{self, MAX_PEM_BYTES, Proposal, RuleSet, SourceText};
use nova_policy::site::SiteFiles;
use nova_policy::workloads;

use super::{EXIT_INVALID, files};

/// Input files shared by all commands that compile rules.
#[derive(Args)]
pub(super) struct SourceArgs {
    /// Rules file or directory (as for every input file, - reads standard input)
    #[arg(long)]
    rules: PathBuf,
    /// Workload table: one file, or a directory of TENANT.yaml files
    #[arg(long)]
    workloads: PathBuf,
    /// Rego module in the package nova.site, which can only deny (repeatable)
    #[arg(long, value_name = "FILE")]
    site_rego: Vec<PathBuf>,
    /// Lab mode: allow loopback destinations
    #[arg(long)]
    lab: bool,
}

impl SourceArgs {
    /// Compiles for `node`. The outer error is an I/O failure; the inner one holds the errors of the rules, or of a
    /// table without any valid entry. Other problems are printed as warnings, because they are normal during a rollout.
    pub(super) fn compile_for(&self, node: &str) -> anyhow::Result<Result<NodeData, Report>> {
        let Proposal { rules, report: mut errors, .. } = read_proposal(&self.rules, self.lab)?;
        let site = self.site_modules(&mut errors)?;
        let (table, mut report) = self.read_table()?;
        if !errors.is_empty() || (table.endpoints.is_empty() && !report.is_empty()) {
            report.append(errors);
            return Ok(Err(report));
        }

        let compiled = Compiled::new(&rules, &table);
        report.append(compiled.report());
        for problem in report.problems.iter().chain(&self.warnings(&rules, Some(&table))) {
            eprintln!("nova-policy: warning: {problem}");
        }

        let mut data = compiled.node_data(node);
        data.set_site_modules(site);

        // This usually means that the name is misspelled.
        if data.workloads.is_empty() {
            eprintln!(
                "nova-policy: warning: {} has no workloads on node {node}, so all traffic there is denied; \
                 check --node",
                self.workloads.display()
            );
        }

        Ok(Ok(data))
    }

    /// Returns the valid rules, the table if it is valid, and the errors of both.
    pub(super) fn parse(&self) -> anyhow::Result<(RuleSet, Option<Table>, Report)> {
        let Proposal { rules, report: rule_report, .. } = read_proposal(&self.rules, self.lab)?;
        let (table, mut report) = self.read_table()?;
        let table = report.is_empty().then_some(table);
        report.append(rule_report);
        Ok((rules, table, report))
    }

    /// Returns the valid site modules, and adds the errors of the others to `report`.
    pub(super) fn site_modules(&self, report: &mut Report) -> anyhow::Result<SiteSources> {
        read_site_modules(&self.site_rego, report)
    }

    /// Returns the rules and settings that are valid, but do not have the effect that they appear to have.
    fn warnings(&self, rules: &RuleSet, table: Option<&Table>) -> Vec<Diagnostic> {
        let mut warnings: Vec<_> = ineffective_limits(&rules.rules).iter().map(IneffectiveLimit::diagnostic).collect();

        let tenants = table.map(|table| table.tenants.clone()).unwrap_or_default();
        warnings.extend(plaintext_warnings(&rules.rules, &tenants));

        if let Some(table) = table {
            warnings.extend(ceiling_warnings(rules, table, &self.workloads.display().to_string()));
        }

        warnings
    }

    fn read_table(&self) -> anyhow::Result<(Table, Report)> {
        if self.workloads.is_dir() {
            return read_table_directory(&self.workloads);
        }

        let name = self.workloads.display().to_string();
        let bytes = files::read(&self.workloads)?;
        Ok(match report::decode_utf8(&name, &bytes) {
            Ok(text) => nova_model::parse_all(&name, text, DEV_TRUST_DOMAIN),
            Err(report) => (Table::new(DEV_TRUST_DOMAIN, Vec::new()), report),
        })
    }
}

/// Parses the files of all tenants.
fn read_table_directory(dir: &Path) -> anyhow::Result<(Table, Report)> {
    let paths = workloads::list_files(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let contents = paths.iter().map(|path| files::read(path)).collect::<anyhow::Result<Vec<_>>>()?;

    let mut texts = Vec::new();
    for (path, bytes) in paths.into_iter().zip(&contents) {
        let text = report::decode_utf8(&path.display().to_string(), bytes);
        texts.push((path, text));
    }

    Ok(workloads::parse_directory(&texts))
}

/// Parses a rules file, or all rules files of a directory.
pub(super) fn read_proposal(path: &Path, lab: bool) -> anyhow::Result<Proposal> {
    let (dir, paths) = match path.is_dir() {
        true => (path, list_rule_files(path).with_context(|| format!("cannot read {}", path.display()))?),
        false => (parent_dir(path), vec![path.to_owned()]),
    };

    let read = |path: &PathBuf| Ok((path.display().to_string(), files::read(path)?));
    let contents = paths.iter().map(read).collect::<anyhow::Result<Vec<_>>>()?;

    let mut sources = Vec::new();
    let mut unreadable = Report::default();
    for (file, bytes) in &contents {
        match report::decode_utf8(file, bytes) {
            Ok(text) => sources.push(SourceText { file, text }),
            Err(report) => unreadable.problems.extend(report.problems),
        }
    }

    let load = |name: &str| nova_daemon::files::read(&dir.join(name), MAX_PEM_BYTES as u64).map_err(Into::into);
    Ok(rules::parse_available(&sources, unreadable, lab, &load))
}

/// Returns the valid site modules among `paths`, and adds the errors of the others to `report`.
pub(super) fn read_site_modules(paths: &[PathBuf], report: &mut Report) -> anyhow::Result<SiteSources> {
    let mut modules = SiteFiles::default();
    for path in paths {
        if let Err(error) = modules.add(path, &files::read_text(path)?) {
            report.problems.push(error.diagnostic(path));
        }
    }

    Ok(modules.into_sources())
}

/// Prints the diagnostics to stderr and returns the matching exit code.
pub(super) fn print_diagnostics(report: &Report) -> ExitCode {
    eprintln!("{report}");
    eprintln!("{} error(s), nothing was written", report.problems.len());
    ExitCode::from(EXIT_INVALID)
}

pub(super) fn lint(sources: &SourceArgs, json: bool) -> anyhow::Result<ExitCode> {
    let (rules, table, mut report) = sources.parse()?;
    sources.site_modules(&mut report)?;
    let warnings = sources.warnings(&rules, table.as_ref());

    // If the table is invalid, "unknown workload" diagnostics would only be noise.
    report.append(table.map(|table| Compiled::new(&rules, &table).report()).unwrap_or_default());
    for warning in &warnings {
        eprintln!("nova-policy: warning: {warning}");
    }

    if json {
        println!("{:#}", serde_json::json!({ "problems": report.problems, "warnings": warnings }));
    } else if report.is_empty() {
        println!("no errors");
    } else {
        println!("{report}");
    }

    Ok(if report.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INVALID) })
}

pub(super) fn compile(sources: &SourceArgs, node: &str, output: Option<&Path>) -> anyhow::Result<ExitCode> {
    let data = match sources.compile_for(node)? {
        Ok(data) => data,
        Err(report) => return Ok(print_diagnostics(&report)),
    };

    let text = serde_json::to_string_pretty(&serde_json::json!({ "nova": data }))?;
    match output {
        Some(path) => files::write(path, text.as_bytes())?,
        None => println!("{text}"),
    }

    Ok(ExitCode::SUCCESS)
}
