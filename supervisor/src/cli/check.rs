//! The `check` command: validates the configuration and the files that it references, without side effects.

use std::path::Path;
use std::process::ExitCode;

use nova_daemon::process::privileges::{self, CapabilitySet};
use nova_daemon::terminal::{self, CliError};
use nova_supervisor::app::preflight;
use nova_supervisor_config::{Config, EndpointSource};

/// Maximum size of a placements file, enough for 20,000 endpoints.
const MAX_PLACEMENTS_BYTES: u64 = 64 * 1024 * 1024;

/// Loads the configuration, or returns all of its errors.
pub(crate) fn load(config: &Path) -> Result<Config, CliError> {
    Config::load(config).map_err(|report| {
        let count = report.problems.len();
        let plural = if count == 1 { "" } else { "s" };
        CliError::BadInput(format!("{report}\n{count} error{plural}; nothing was started or changed"))
    })
}

pub(super) fn check(config: &Path, placements: Option<&Path>) -> Result<ExitCode, CliError> {
    let loaded = load(config);
    let mut diagnostics: Vec<String> = loaded.as_ref().err().map(ToString::to_string).into_iter().collect();

    let endpoints_file = match &loaded {
        Ok(Config { endpoints: EndpointSource::File { path }, .. }) => Some(path.as_path()),
        _ => None,
    };

    let domain = loaded.as_ref().map_or(nova_model::DEV_TRUST_DOMAIN, |config| config.identity.trust_domain());
    let mut placement_table = None;
    for file in endpoints_file.into_iter().chain(placements) {
        match read(file).and_then(|bytes| parse(file, &bytes, domain)) {
            // Errors in the configured endpoints file are reported below, with the same wording as at startup.
            Err(_) if Some(file) == endpoints_file => {}
            Err(report) => diagnostics.push(report),
            Ok(table) => {
                diagnostics.extend(loaded.iter().flat_map(|config| unknown_certificates(file, &table, config)));
                placement_table = if Some(file) == endpoints_file { None } else { Some((file, table)) };
            }
        }
    }

    if let Ok(config) = &loaded {
        diagnostics.extend(preflight::check_confinement(config));
        diagnostics.extend(preflight::check_network_namespace(config).err().map(|error| error.to_string()));
        diagnostics.extend(preflight_unprivileged(config)?);
        diagnostics.extend(preflight::unusable_bundle_token(config));
        diagnostics.extend(preflight::unserved_endpoints(config));
        let unserved =
            placement_table.iter().flat_map(|(file, table)| preflight::unserved_placements(config, file, table));
        diagnostics.extend(unserved);
    }

    if !diagnostics.is_empty() {
        return Err(CliError::BadInput(diagnostics.join("\n")));
    }

    terminal::print("configuration is valid\n")?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the preflight checks with the user and capabilities that the supervisor will have. Even as root, it cannot
/// write everywhere.
fn preflight_unprivileged(config: &Config) -> Result<Vec<String>, CliError> {
    if nix::unistd::geteuid().is_root() {
        privileges::drop(CapabilitySet::NET_BIND_SERVICE, config.node.run_as)
            .map_err(|error| CliError::Failure(preflight::error_chain(error)))?;
    }
    Ok(preflight::diagnostics(config))
}

fn parse(file: &Path, bytes: &[u8], trust_domain: &str) -> Result<nova_model::Table, String> {
    let name = file.display().to_string();
    let parsed = nova_daemon::report::decode_utf8(&name, bytes)
        .and_then(|text| nova_model::parse_with_trust_domain(&name, text, trust_domain));
    parsed.map_err(|report| report.to_string())
}

/// Reports ports that name a certificate missing from the configuration. Neither file reveals this error on its own.
fn unknown_certificates(file: &Path, table: &nova_model::Table, config: &Config) -> Vec<String> {
    let is_configured = |name: &str| config.certificates.iter().any(|certificate| certificate.name == name);

    let mut diagnostics = Vec::new();
    for placement in &table.endpoints {
        for port in &placement.endpoint.workload.ports {
            if let Some(name) = port.tls.certificate.as_deref()
                && !is_configured(name)
            {
                diagnostics.push(format!(
                    "{}:{}: endpoint {}: port {} names certificate {name:?}, which supervisor.toml does not have \
                     (remedy: add it to [[certificates]], or remove the name)",
                    file.display(),
                    placement.position.line,
                    placement.endpoint.workload.id,
                    port.name,
                ));
            }
        }
    }

    diagnostics
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let to_message =
        |error| format!("{}: cannot be read: {error} (remedy: check the path and its permissions)", file.display());
    nova_daemon::files::read(file, MAX_PLACEMENTS_BYTES).map_err(to_message)
}
