//! What the start would fail on, found without a change to anything: `check` prints it, and `run` looks first as well, so that
//! the two agree.

use std::fs::FileType;
use std::path::{Path, PathBuf};

use nova_daemon::admin::OperatorSocket;
use nova_daemon::audit::takes_lines;
use nova_daemon::{files, privileges, sandbox};
use nova_model::{Backend, Endpoint, Placement, PortTarget, Table};

use super::inputs::Inputs;
pub use super::inputs::with_causes;
use crate::config::{BundleSource, Config, EndpointSource, KeySource, Mode, RouteConfig};
use crate::control::delivery;
use crate::control::file::{FileError, FileSource};
use crate::control::order::{Row, Update};
use crate::identity::{DevCa, IdentityConfig, IdentityRequest, SvidState};
use crate::net::apps::AppSockets;
use crate::net::routes::{refuse_forwarding, refuse_initial_namespace};
use crate::net::run_dir::RunDir;
use crate::policy::bundles::BundleStore;

/// Every mistake, as a sentence with its section and what to do.
#[must_use]
pub fn mistakes(config: &Config) -> Vec<String> {
    // An inherited descriptor can be read only once, so a new CA stands in for the one that it holds.
    let inputs = Inputs::open(config, || DevCa::generate().map_err(with_causes));
    [wrong_files(config), inputs.err().unwrap_or_default()].concat()
}

/// Mistakes in files that the supervisor writes, and in files that are not part of [`Inputs`].
pub(super) fn wrong_files(config: &Config) -> Vec<String> {
    let mut all = shared_files(config);
    let mut note = |section: &str, found: Result<(), String>| {
        all.extend(found.err().map(|problem| format!("{section}: {problem}")));
    };
    if let EndpointSource::File { path } = &config.endpoints {
        note("[endpoints]", endpoints(config, path).map(drop).map_err(with_causes));
    }
    note("[policy] store", BundleStore::check(&config.policy.store).map_err(with_causes));
    if let IdentityConfig::Dev { bundle_out: Some(path), .. } = &config.identity {
        note("[identity] bundle_out", writable(path, FileType::is_file));
    }
    let takes_lines = |kind: &FileType| takes_lines(*kind).is_ok();
    note("[audit] file", writable(&config.audit.file, takes_lines));
    if let Some(path) = &config.audit.opa_file {
        note("[audit] opa_file", writable(path, takes_lines));
    }
    note("[admin] socket", OperatorSocket::check(&config.admin_socket).map_err(with_causes));
    all
}

/// Returns why the start would refuse this user, kernel or run directory. To be called with the privileges of the start.
#[must_use]
pub fn unconfined(config: &Config) -> Vec<String> {
    let uid = privileges::final_uid(config.node.run_as);
    // Apps learn the uid of the process that connects or writes to their socket.
    let is_root_to_apps = uid == 0 && config.sockets.is_some() && config.node.mode == Mode::Production;
    let sockets = "[sockets]: apps would take every client for root\nset [node] uid and gid, and use a broker";
    let sandbox = sandbox::check(&config.sandbox, uid).err().map(with_causes);
    let run_dir = RunDir::check(&config.run_dir, config.node.run_as).err().map(with_causes);
    [sandbox, is_root_to_apps.then(|| sockets.to_owned()), run_dir].into_iter().flatten().collect()
}

/// Why the start would refuse the network namespace of this process. To be called with the privileges of the start.
#[must_use]
pub fn misplaced(config: &Config) -> Option<String> {
    let refused = match &config.routes {
        RouteConfig::Managed { .. } => refuse_initial_namespace().and_then(|()| refuse_forwarding()),
        RouteConfig::External => refuse_forwarding(),
        RouteConfig::None => Ok(()),
    };
    refused.err().map(|error| format!("[routes]: {}", with_causes(error)))
}

/// Endpoints of the endpoints file that would not serve, each with the reason. They are no mistakes: the supervisor
/// starts and serves the others.
#[must_use]
pub fn unserved(config: &Config) -> Vec<String> {
    let EndpointSource::File { path } = &config.endpoints else { return Vec::new() };
    // If the whole file or the whole identity source cannot be used, that is a mistake: [`mistakes`] reports it.
    let Ok(Update::Snapshot { rows, .. }) = endpoints(config, path) else { return Vec::new() };
    let Ok(inputs) = Inputs::open(config, || DevCa::generate().map_err(with_causes)) else { return Vec::new() };
    let sockets = AppSockets::new(config.sockets.clone());
    let problem = |row: Row| match delivery::check(row, &sockets) {
        Err(rejection) => Some(rejection.to_string()),
        Ok(order) => no_svid(&inputs, &order),
    };
    rows.into_iter().filter_map(problem).map(|problem| format!("{}: {problem}", path.display())).collect()
}

/// The same of placements, which a node agent will make endpoints of.
#[must_use]
pub fn unserved_placements(config: &Config, file: &Path, table: &Table) -> Vec<String> {
    let Ok(inputs) = Inputs::open(config, || DevCa::generate().map_err(with_causes)) else { return Vec::new() };
    let problems = |row: &Placement| {
        let no_socket = config.sockets.is_none() && is_on_a_socket(row);
        let no_socket = no_socket.then(|| format!("endpoint {}: {}", row.endpoint.workload.id, delivery::DISABLED));
        let found = no_svid(&inputs, &row.endpoint).into_iter().chain(no_socket);
        found.map(|problem| format!("{}:{}: {problem}", file.display(), row.at.line)).collect::<Vec<_>>()
    };
    table.endpoints.iter().filter(|row| is_ours(config, row)).flat_map(problems).collect()
}

fn no_svid<G>(inputs: &Inputs, endpoint: &Endpoint<G>) -> Option<String> {
    let svid = inputs.identity.subscribe(IdentityRequest::of(endpoint)).borrow().clone();
    // A source that has to be asked answers only while the supervisor runs.
    let (SvidState::Pending(why) | SvidState::Revoked(why)) = svid else { return None };
    Some(format!("endpoint {}: it has no SVID: {why}", endpoint.workload.id))
}

/// Whether this instance would get the endpoint.
fn is_ours(config: &Config, row: &Placement) -> bool {
    let own = config.node.dedicated.as_ref();
    let is_of_instance = if row.dedicated { own == Some(&row.endpoint.workload.id) } else { own.is_none() };
    is_of_instance && row.node.as_ref().is_none_or(|node| *node == config.node.id)
}

/// Whether the app runs on the node and is called on its socket there.
fn is_on_a_socket(row: &Placement) -> bool {
    let leads_there = row.endpoint.workload.ports.iter().any(|port| matches!(port.target, PortTarget::Socket(_)));
    let is_asked = leads_there || row.socket.asked.is_some() || row.socket.policy.is_some();
    let is_container = row.launch.as_ref().is_some_and(|launch| launch.is_container);
    matches!(row.backend, Some(Backend::Uds { .. })) || is_container && is_asked
}

fn endpoints(config: &Config, path: &Path) -> Result<Update, FileError> {
    endpoints_file(config, path).load()
}

/// The endpoints file, as this instance reads it.
pub(super) fn endpoints_file(config: &Config, path: &Path) -> FileSource {
    let source = FileSource::new(path.to_owned(), config.node.id.clone()).of(config.identity.trust_domain());
    source.dedicated_to(config.node.dedicated.clone())
}

/// Whether `path` is a file of the right kind that we may write to, or could become one in its folder.
fn writable(path: &Path, fits: impl Fn(&FileType) -> bool) -> Result<(), String> {
    let shown = path.display();
    if let Ok(there) = path.metadata() {
        if !fits(&there.file_type()) {
            let kind = files::name(there.file_type());
            return Err(format!("{shown} is {kind}: remove it, or write the path of a file"));
        }
        let failed =
            |error| format!("{shown} cannot be written ({error}): give it and its directory to the supervisor's user");
        return files::may_write(path).map_err(failed);
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if folder.metadata().is_ok_and(|meta| !meta.is_dir()) {
        return Err(format!("{} is no folder: correct the path {shown}", folder.display()));
    }
    files::may_write(folder).map_err(|error| {
        let folder = folder.display();
        format!("{folder} cannot be used ({error}): create it for the supervisor's user, or correct the path {shown}")
    })
}

/// Paths that the supervisor would write to although they are also set for something else, which it would destroy.
fn shared_files(config: &Config) -> Vec<String> {
    let mut roles: Vec<(&str, &Path)> = vec![("[policy] keys", &config.policy.keys)];
    if let EndpointSource::File { path } = &config.endpoints {
        roles.push(("[endpoints] file", path));
    }
    if let BundleSource::File(path) = &config.policy.source {
        roles.push(("[policy] bundle", path));
    }
    for token in &config.tokens {
        if let KeySource::File(path) = &token.keys {
            roles.push(("[[tokens]] keys", path));
        }
    }
    for certificate in &config.certificates {
        roles.extend([
            ("[[certificates]] chain", certificate.chain.as_path()),
            ("[[certificates]] key", &certificate.key),
        ]);
    }
    if let Some((chain, key)) = &config.interception.intermediate {
        roles.extend([("[interception] chain", chain.as_path()), ("[interception] key", key)]);
    }
    let mut written: Vec<(&str, &Path)> = vec![("[audit] file", &config.audit.file)];
    written.extend(config.audit.opa_file.as_deref().map(|path| ("[audit] opa_file", path)));
    if let IdentityConfig::Dev { bundle_out: Some(path), .. } = &config.identity {
        written.push(("[identity] bundle_out", path));
    }
    written.extend([("[admin] socket", config.admin_socket.as_path()), ("[policy] store", &config.policy.store)]);
    let mut mistakes = Vec::new();
    while let Some((role, path)) = written.pop() {
        for (other, _) in written.iter().chain(&roles).filter(|(_, other)| real(other) == real(path)) {
            mistakes.push(format!("{role} and {other} are both {}: give each a path of its own", path.display()));
        }
    }
    mistakes
}

/// The file that a path leads to through links, also before the file exists.
fn real(path: &Path) -> PathBuf {
    let beside = || {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Some(folder.canonicalize().ok()?.join(path.file_name()?))
    };
    path.canonicalize().ok().or_else(beside).unwrap_or_else(|| path.to_owned())
}
