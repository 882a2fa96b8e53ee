//! `check`: every mistake of the configuration and of the files it names, and nothing else.

use std::path::Path;
use std::process::ExitCode;

use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::terminal::{self, CliError};
use nova_supervisor::app::preflight;
use nova_supervisor::config::{Config, EndpointSource};

/// Most bytes of a placement file; 20,000 endpoints have less.
const MAX_PLACEMENTS: u64 = 64 * 1024 * 1024;

/// The configuration, or all its mistakes.
pub(crate) fn load(config: &Path) -> Result<Config, CliError> {
    Config::load(config).map_err(|report| {
        let mistakes = report.problems.len();
        let plural = if mistakes == 1 { "" } else { "s" };
        CliError::BadInput(format!("{report}\n{mistakes} mistake{plural}; nothing was started or changed"))
    })
}

pub(super) fn check(config: &Path, placements: Option<&Path>) -> Result<ExitCode, CliError> {
    let loaded = load(config);
    let mut mistakes: Vec<String> = loaded.as_ref().err().map(ToString::to_string).into_iter().collect();
    let of_config = match &loaded {
        Ok(Config { endpoints: EndpointSource::File { path }, .. }) => Some(path.as_path()),
        _ => None,
    };
    let domain = loaded.as_ref().map_or(nova_model::DEV_TRUST_DOMAIN, |config| config.identity.trust_domain());
    let mut placed = None;
    for file in of_config.into_iter().chain(placements) {
        match read(file).and_then(|bytes| parse(file, &bytes, domain)) {
            // A mistake in the configuration's own endpoints file is reported below, in the words of the start.
            Err(_) if Some(file) == of_config => {}
            Err(report) => mistakes.push(report),
            Ok(table) => {
                mistakes.extend(loaded.iter().flat_map(|config| unknown_certificates(file, &table, config)));
                placed = Some((file, table)).filter(|_| Some(file) != of_config);
            }
        }
    }
    if let Ok(config) = &loaded {
        mistakes.extend(preflight::unconfined(config));
        mistakes.extend(preflight::misplaced(config));
        mistakes.extend(as_the_supervisor(config)?);
        mistakes.extend(preflight::unserved(config));
        let placed = placed.iter().flat_map(|(file, table)| preflight::unserved_placements(config, file, table));
        mistakes.extend(placed);
    }
    if !mistakes.is_empty() {
        return Err(CliError::BadInput(mistakes.join("\n")));
    }
    terminal::print("no mistakes\n")?;
    Ok(ExitCode::SUCCESS)
}

/// Mistakes that would keep the supervisor from starting, looked for with the user and the rights that it will have: even as root it may
/// not write everywhere.
fn as_the_supervisor(config: &Config) -> Result<Vec<String>, CliError> {
    if nix::unistd::geteuid().is_root() {
        privileges::drop(CapabilitySet::NET_BIND_SERVICE, config.node.run_as)
            .map_err(|error| CliError::Failure(preflight::with_causes(error)))?;
    }
    Ok(preflight::mistakes(config))
}

fn parse(file: &Path, bytes: &[u8], trust_domain: &str) -> Result<nova_model::Table, String> {
    let name = file.display().to_string();
    let parsed =
        nova_daemon::report::text(&name, bytes).and_then(|text| nova_model::parse_in(&name, text, trust_domain));
    parsed.map_err(|report| report.to_string())
}

/// Ports that name a certificate which the configuration does not have. Only both files together show this mistake.
fn unknown_certificates(file: &Path, table: &nova_model::Table, config: &Config) -> Vec<String> {
    let known = |name: &str| config.certificates.iter().any(|certificate| certificate.name == name);
    let mistake = |row: &nova_model::Placement, port: &nova_model::Port| {
        let name = port.tls.certificate.as_deref().filter(|name| !known(name))?;
        Some(format!(
            "{}:{}: endpoint {}: port {} names certificate {name:?}, which supervisor.toml does not have (remedy: add it to \
             [[certificates]], or remove the name)",
            file.display(),
            row.at.line,
            row.endpoint.workload.id,
            port.name,
        ))
    };
    let ports = table.endpoints.iter().flat_map(|row| row.endpoint.workload.ports.iter().map(move |port| (row, port)));
    ports.filter_map(|(row, port)| mistake(row, port)).collect()
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let failed = |error| format!("{}: cannot be read: {error} (remedy: check the path and its rights)", file.display());
    nova_daemon::files::read(file, MAX_PLACEMENTS).map_err(failed)
}
