//! Side-effect-free checks for problems that would make startup fail. Both `check` and `run` use them, so the two
//! always agree.

use std::fs::FileType;
use std::path::{Path, PathBuf};

use nova_daemon::admin::AdminSocket;
use nova_daemon::audit::check_file_type;
use nova_daemon::process::privileges;
use nova_daemon::{files, sandbox};
use nova_identity::{DevCa, IdentityRequest, SvidState};
use nova_model::{Backend, Endpoint, Placement, PortTarget, Table, WorkloadRef};
use nova_proto::spec::Runtime;
use nova_supervisor_config::{BundleSource, Config, EndpointSource, IdentityConfig, KeySource, Mode, RouteConfig};

use super::inputs::Inputs;
pub use super::inputs::{SectionError, error_chain};
use crate::control::delivery;
use crate::control::file::FileSource;
use crate::control::update::{EndpointResult, Update};
use crate::net::addressing::Addressing;
use crate::net::apps::AppSockets;
use crate::net::routes::{ensure_forwarding_disabled, ensure_isolated_namespace};
use crate::net::run_dir::RunDir;
use crate::policy::bundles::{BundleStore, read_token};

/// Returns every configuration error, each with its section and a remedy.
pub fn diagnostics(config: &Config) -> Vec<String> {
    // An inherited descriptor can be read only once, so substitute a new CA for the one that it holds.
    let inputs = Inputs::open(config, DevCa::generate);
    check_files(config).into_iter().chain(inputs.err().iter().flatten().map(ToString::to_string)).collect()
}

/// Checks the files that the supervisor writes, and the files that are not part of [`Inputs`].
pub(super) fn check_files(config: &Config) -> Vec<String> {
    let mut diagnostics = check_path_conflicts(config);
    let mut record = |section: &str, result: Result<(), String>| {
        diagnostics.extend(result.err().map(|message| format!("{section}: {message}")));
    };
    if let EndpointSource::File { path } = &config.endpoints {
        record("[endpoints]", endpoints_file(config, path).load().map(drop).map_err(error_chain));
    }

    record("[policy] store", BundleStore::check(&config.policy.store).map_err(error_chain));
    if let IdentityConfig::Dev { bundle_out: Some(path), .. } = &config.identity {
        record("[identity] bundle_out", check_output_path(path, FileType::is_file));
    }

    let is_log_type = |kind: &FileType| check_file_type(*kind).is_ok();
    record("[audit] file", check_output_path(&config.audit.file, is_log_type));
    record("[admin] socket", AdminSocket::check(&config.admin_socket).map_err(error_chain));
    diagnostics
}

/// Returns the reasons why startup would reject this user, kernel or run directory. Call this with the privileges that
/// startup would have.
pub fn check_confinement(config: &Config) -> Vec<String> {
    let uid = privileges::final_uid(config.node.run_as);
    // Apps can see the UID of the process that connects or writes to their socket.
    let is_root_to_apps = uid == 0 && config.sockets.is_some() && config.node.mode == Mode::Production;
    let sockets = "[sockets]: apps would see every client as root\nset [node] uid and gid, and use a broker";
    let sandbox = sandbox::check(&config.sandbox, uid).err().map(error_chain);
    let run_dir = RunDir::check(&config.run_dir, config.node.run_as).err().map(error_chain);
    [sandbox, is_root_to_apps.then(|| sockets.to_owned()), run_dir].into_iter().flatten().collect()
}

/// Checks that startup would accept this process's network namespace. Call this with the
/// privileges that startup would have.
pub fn check_network_namespace(config: &Config) -> Result<(), SectionError> {
    let result = match &config.routes {
        RouteConfig::Managed { .. } => ensure_isolated_namespace().and_then(|()| ensure_forwarding_disabled()),
        RouteConfig::External => ensure_forwarding_disabled(),
        RouteConfig::Loopback { .. } | RouteConfig::None => Ok(()),
    };
    result.map_err(|error| SectionError { section: "[routes]", error: error.into() })
}

/// Returns the reason why the bundle server's token is unusable. The supervisor starts anyway, with its stored bundle.
pub fn unusable_bundle_token(config: &Config) -> Option<String> {
    let BundleSource::Http(source) = &config.policy.source else { return None };
    read_token(source.token_file.as_ref()?).err().map(error_chain)
}

/// Lists the entries of the endpoints file that would not be served, each with the reason. These are only warnings,
/// since the supervisor starts and serves the rest.
pub fn unserved_endpoints(config: &Config) -> Vec<String> {
    let EndpointSource::File { path } = &config.endpoints else { return Vec::new() };
    // An unusable file or identity source is an error, which `diagnostics` reports.
    let Ok(Update::Snapshot { rows, .. }) = endpoints_file(config, path).load() else { return Vec::new() };
    let Ok(inputs) = Inputs::open(config, DevCa::generate) else { return Vec::new() };

    let sockets = AppSockets::new(config.sockets.clone());
    let addressing = Addressing::from_config(&config.routes);
    let unserved_reason = |row: EndpointResult| match delivery::check(row, &sockets, addressing) {
        Err(rejection) => Some(rejection.to_string()),
        Ok(endpoint) => missing_svid(&inputs, &endpoint),
    };
    rows.into_iter().filter_map(unserved_reason).map(|problem| format!("{}: {problem}", path.display())).collect()
}

/// Like [`unserved_endpoints`], for placements that a node agent will turn into endpoints.
pub fn unserved_placements(config: &Config, file: &Path, table: &Table) -> Vec<String> {
    let Ok(inputs) = Inputs::open(config, DevCa::generate) else { return Vec::new() };

    let mut problems = Vec::new();
    for placement in table.endpoints.iter().filter(|placement| is_assigned_here(config, placement)) {
        let endpoint = &placement.endpoint;
        let location = format!("{}:{}", file.display(), placement.position.line);

        if let Some(problem) = missing_svid(&inputs, endpoint) {
            problems.push(format!("{location}: {problem}"));
        }
        if config.sockets.is_none() && uses_node_socket(placement) {
            problems.push(format!("{location}: endpoint {}: {}", endpoint.workload.id, delivery::SOCKETS_DISABLED));
        }
        if let Some((_, error)) = delivery::address_error(endpoint, Addressing::from_config(&config.routes)) {
            problems.push(format!("{location}: endpoint {}: {error}", endpoint.workload.id));
        }
    }

    problems
}

fn missing_svid<G>(inputs: &Inputs, endpoint: &Endpoint<G>) -> Option<String> {
    let svid = inputs.identity.subscribe(IdentityRequest::for_endpoint(endpoint)).borrow().clone();
    // A remote identity source responds only while the supervisor runs, so only definite failures count.
    let (SvidState::Pending(reason) | SvidState::Revoked(reason)) = svid else { return None };
    Some(format!("endpoint {}: it has no SVID: {reason}", endpoint.workload.id))
}

/// Returns whether the placement would be assigned to this instance.
fn is_assigned_here(config: &Config, placement: &Placement) -> bool {
    let is_own = |own: &WorkloadRef| placement.dedicated && own.matches(&placement.endpoint.workload.key());
    config.node.dedicated.as_ref().map_or(!placement.dedicated, is_own)
        && placement.node.as_ref().is_none_or(|node| *node == config.node.id)
}

/// Returns whether the app runs on the node and is reached through a Unix socket.
fn uses_node_socket(placement: &Placement) -> bool {
    let has_socket_target =
        placement.endpoint.workload.ports.iter().any(|port| matches!(port.target, PortTarget::Socket(_)));
    let is_requested = has_socket_target || placement.socket.requested.is_some() || placement.socket.policy.is_some();
    let is_external = placement.launch.as_ref().is_some_and(|launch| launch.runtime == Runtime::External);
    matches!(placement.backend, Some(Backend::Uds { .. })) || is_external && is_requested
}

/// Returns the endpoints file source, configured for this instance.
pub(super) fn endpoints_file(config: &Config, path: &Path) -> FileSource {
    let source =
        FileSource::new(path.to_owned(), config.node.id.clone()).with_trust_domain(config.identity.trust_domain());
    source.dedicated_to(config.node.dedicated.clone().map(Into::into))
}

/// Checks that `path` is a writable file of an accepted type, or can be created in its directory.
fn check_output_path(path: &Path, is_accepted_type: impl Fn(&FileType) -> bool) -> Result<(), String> {
    let display = path.display();
    if let Ok(metadata) = path.metadata() {
        if !is_accepted_type(&metadata.file_type()) {
            let kind = files::describe_type(metadata.file_type());
            return Err(format!("{display} is {kind}: remove it, or specify the path of a file"));
        }
        let remedy = "make the supervisor's user the owner of it and its directory";
        let not_writable = |error| format!("{display} cannot be written ({error}): {remedy}");
        return files::check_writable(path).map_err(not_writable);
    }

    let dir = parent_dir(path);
    if dir.metadata().is_ok_and(|meta| !meta.is_dir()) {
        return Err(format!("{} is not a directory: correct the path {display}", dir.display()));
    }

    files::check_writable(dir).map_err(|error| {
        let dir = dir.display();
        format!("{dir} cannot be used ({error}): create it for the supervisor's user, or correct the path {display}")
    })
}

/// Reports output paths that are also configured for another purpose, whose file the supervisor would overwrite.
fn check_path_conflicts(config: &Config) -> Vec<String> {
    let mut inputs: Vec<(&str, &Path)> = vec![("[policy] keys", &config.policy.keys)];
    if let EndpointSource::File { path } = &config.endpoints {
        inputs.push(("[endpoints] file", path));
    }
    match &config.policy.source {
        BundleSource::File(path) => inputs.push(("[policy] bundle", path)),
        BundleSource::Http(source) => {
            inputs.extend(source.token_file.as_deref().map(|path| ("[policy] token_file", path)))
        }
    }

    for token in &config.tokens {
        if let KeySource::File(path) = &token.keys {
            inputs.push(("[[tokens]] keys", path));
        }
    }

    for certificate in &config.certificates {
        inputs.push(("[[certificates]] chain", &certificate.chain));
        inputs.push(("[[certificates]] key", &certificate.key));
    }

    if let Some((chain, key)) = &config.interception.intermediate {
        inputs.extend([("[interception] chain", chain.as_path()), ("[interception] key", key)]);
    }

    let mut outputs: Vec<(&str, &Path)> = vec![("[audit] file", &config.audit.file)];
    if let IdentityConfig::Dev { bundle_out: Some(path), .. } = &config.identity {
        outputs.push(("[identity] bundle_out", path));
    }

    outputs.extend([("[admin] socket", config.admin_socket.as_path()), ("[policy] store", &config.policy.store)]);
    let mut diagnostics = Vec::new();
    while let Some((role, path)) = outputs.pop() {
        for (other, _) in outputs.iter().chain(&inputs).filter(|(_, other)| resolve_path(other) == resolve_path(path)) {
            diagnostics.push(format!("{role} and {other} are both {}: use a different path for each", path.display()));
        }
    }

    diagnostics
}

/// Resolves the symlinks in `path`, even if the file itself does not exist yet.
fn resolve_path(path: &Path) -> PathBuf {
    let via_parent = || Some(parent_dir(path).canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(via_parent).unwrap_or_else(|| path.to_owned())
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
