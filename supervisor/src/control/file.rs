//! Endpoint source for nodes without a node agent. Watches a file, and keeps the current endpoints if it is invalid.

use std::path::PathBuf;

use nova_daemon::file_watch::{self, FileWatcher, ReadError};
use nova_daemon::report::{self, Report};
use nova_model::{Backend, DEV_TRUST_DOMAIN, DedicatedWorkload, Guest, ListedPods, Placement, Table};
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::BootToken;
use nova_proto::phase::PhaseReason;

use super::addresses::{AddressWriter, TableMarks};
use super::diagnostics::Diagnostics;
use super::service::ControlHandle;
use super::update::{EndpointResult, Update};
use crate::endpoint::addresses::{AddressChanges, Pod};
use crate::policy::bundles::MAX_BUNDLE_BYTES;

/// An error from loading the endpoints file.
#[derive(Debug, thiserror::Error)]
pub enum EndpointsFileError {
    /// The file is unreadable or is still being written.
    #[error("{0} (configured in [endpoints] file)")]
    Read(#[from] ReadError),
    /// The file is invalid. The report lists every error with its line, column and remedy.
    #[error("{0}")]
    Invalid(Report),
}

/// Loads and watches `endpoints.yaml`.
pub struct FileSource {
    path: PathBuf,
    node: String,
    trust_domain: String,
    dedicated: Option<DedicatedWorkload>,
}

impl FileSource {
    /// Creates a source for `node`. Entries assigned to other nodes only provide addresses.
    pub fn new(path: PathBuf, node: String) -> Self {
        Self { path, node, trust_domain: DEV_TRUST_DOMAIN.to_owned(), dedicated: None }
    }

    /// Sets the trust domain to use if the file does not specify one.
    #[must_use]
    pub(crate) fn with_trust_domain(self, trust_domain: &str) -> Self {
        Self { trust_domain: trust_domain.to_owned(), ..self }
    }

    /// Restricts the source to the workload of a dedicated supervisor.
    #[must_use]
    pub fn dedicated_to(self, dedicated: Option<DedicatedWorkload>) -> Self {
        Self { dedicated, ..self }
    }

    /// Reads the file once, as a snapshot. Entries that this instance cannot serve appear as rejections.
    pub fn load(&self) -> Result<Update, EndpointsFileError> {
        self.parse(&file_watch::read(&self.path, MAX_BUNDLE_BYTES)?)
    }

    fn parse(&self, bytes: &[u8]) -> Result<Update, EndpointsFileError> {
        let (table, report) = self.parse_table(bytes)?;
        self.to_snapshot(table, report)
    }

    /// Returns the valid rows, and the errors of the others.
    fn parse_table(&self, bytes: &[u8]) -> Result<(Table, Report), EndpointsFileError> {
        let path = self.path.display().to_string();
        let text = report::decode_utf8(&path, bytes).map_err(EndpointsFileError::Invalid)?;
        Ok(nova_model::parse_all(&path, text, &self.trust_domain))
    }

    fn to_snapshot(&self, table: Table, report: Report) -> Result<Update, EndpointsFileError> {
        report.into_result().map_err(EndpointsFileError::Invalid)?;
        let is_local = |placement: &Placement| placement.node.as_deref().is_none_or(|other| other == self.node);
        let rows =
            table.endpoints.into_iter().filter(is_local).map(|placement| to_row(placement, self.dedicated.as_ref()));
        Ok(Update::Snapshot { epoch: 0, rows: rows.collect() })
    }

    /// Applies the file now and after every change.
    pub async fn run(self, control: ControlHandle) -> std::convert::Infallible {
        let mut changes = FileWatcher::default();
        let mut last_error = None;
        let mut pods = ListedPods::new();
        loop {
            changes.next(|| file_watch::versions([self.path.clone()])).await;
            match file_watch::read(&self.path, MAX_BUNDLE_BYTES) {
                Ok(bytes) => {
                    self.apply(&control, &bytes, &mut pods).await;
                    last_error = None;
                }
                Err(error) => {
                    let error = error.to_string();
                    // Reads are retried, but a repeated error is reported only once.
                    if last_error.as_ref() != Some(&error) {
                        self.report_error(&control, &error);
                    }
                    last_error = Some(error);
                    changes.schedule_retry();
                }
            }
        }
    }

    async fn apply(&self, control: &ControlHandle, bytes: &[u8], pods: &mut ListedPods) {
        let parsed = self.parse_table(bytes);

        // An invalid row must not freeze the addresses of the others, but an unparsable file changes nothing.
        if let Ok((table, report)) = &parsed
            && (report.is_empty() || !table.endpoints.is_empty())
        {
            table.list_pods(&self.node, !report.is_empty(), pods);
            replace_addresses(control, pods).await;
        }

        match parsed.and_then(|(table, report)| self.to_snapshot(table, report)) {
            Ok(update) => {
                control.apply(update).await;
                control.set_source_error(None);
            }
            Err(error) => self.report_error(control, &error.to_string()),
        }
    }

    fn report_error(&self, control: &ControlHandle, error: &str) {
        let message = format!("endpoints file rejected, keeping the previous endpoints: {error}");
        control.set_source_error(Some(Problem::new(ProblemCode::EndpointsInvalid, message)));
        tracing::error!(
            file = %self.path.display(), "endpoints file rejected, keeping the previous endpoints:\n{error}"
        );
    }
}

async fn replace_addresses(control: &ControlHandle, pods: &ListedPods) {
    let changed_pods = pods.iter().filter_map(|(uid, pod)| Pod::from_listed(uid.as_str(), pod)).collect();
    let changes = AddressChanges { changed_pods, ..AddressChanges::default() };

    let mut writer = AddressWriter::new(control.endpoint_table().addresses());
    writer.apply(TableMarks { begins: true, ends: true }, |_| changes).await;
}

/// Converts a file entry. `own_workload` is set on a dedicated supervisor.
fn to_row(placement: Placement, own_workload: Option<&DedicatedWorkload>) -> EndpointResult {
    let Placement { mut endpoint, backend, boot_token, dedicated, socket, .. } = placement;
    // The requested socket is irrelevant to apps that are reached through the relay.
    if matches!(backend, Some(Backend::Uds { .. })) {
        endpoint.delivery = socket.requested.and_then(|requested| requested.parse().ok());
    }

    let mut diagnostics = Diagnostics::default();
    diagnostics.check_instance(own_workload, Some(endpoint.workload.key()), dedicated);

    let backend = diagnostics
        .check(PhaseReason::WaitingForBackend, backend.ok_or("backend is missing: specify the guest's CID or socket"));
    let boot_token = match backend {
        // There is no guest to present a boot token.
        Some(Backend::Uds { .. }) => Some(BootToken::NONE),
        _ => diagnostics.check(
            PhaseReason::BadToken,
            boot_token.ok_or("boot_token is missing: specify the token given to the guest"),
        ),
    };

    let pod = endpoint.pod_uid.to_string();
    let generation = endpoint.generation;
    let guest = backend.zip(boot_token).map(|(backend, boot_token)| Guest { backend, boot_token });
    diagnostics.finish(guest.map(|guest| endpoint.with_guest(guest)), pod, generation)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::panic, reason = "tests panic on unexpected values")]

    use std::time::Duration;

    use nova_model::{HealthCheck, HealthPlan, PortTarget, State};

    use super::*;

    const GOOD: &str = "
endpoints:
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    generation: 3
    workload_ip: 127.0.0.21
    backend: {hybrid: {file: v.sock, half_close: false}}
    ports: [{name: https, port: 8443, target_port: 8080, mode: mtls, protocol: http}]
    state: ready
    boot_token: 000102030405060708090a0b0c0d0e0f
    dependencies: [{host: db.t.nova, port: 5432, guest_ip: 127.0.1.1}]
";

    fn source() -> FileSource {
        FileSource::new("endpoints.yaml".into(), "node-1".into())
    }

    fn rows(text: &str) -> Vec<EndpointResult> {
        rows_from(&source(), text)
    }

    fn rows_from(source: &FileSource, text: &str) -> Vec<EndpointResult> {
        match source.parse(text.as_bytes()) {
            Ok(Update::Snapshot { rows, .. }) => rows,
            other => panic!("expected a snapshot, got {other:?}"),
        }
    }

    #[test]
    fn reports_all_errors_with_locations() {
        let broken = GOOD.replace("127.0.0.21", "nowhere").replace("8443", "0").replace("state: ready", "state: on");
        let error = source().parse(broken.as_bytes()).expect_err("should be rejected").to_string();
        assert!(error.matches("endpoints.yaml:").count() >= 3, "{error}");
    }

    #[test]
    fn rejects_entries_individually() {
        let two = format!("{GOOD}{}", GOOD.replace("endpoints:", "").replace("-a\n", "-b\n").replace(".21", ".22"));
        let two = two.replacen("    state: ready", "    isolation: dedicated\n    state: ready", 1);
        let rows = rows(&two);
        assert_eq!(rows[0].as_ref().unwrap_err().reason, PhaseReason::DedicatedNotHere);
        assert!(rows[1].is_ok());
    }

    #[test]
    fn dedicated_accepts_only_own_workload() {
        let own = source().dedicated_to("service-a".parse().ok());
        let dedicated = GOOD.replace("    state: ready", "    isolation: dedicated\n    state: ready");
        assert!(rows_from(&own, &dedicated)[0].is_ok());

        for foreign in
            [GOOD.to_owned(), dedicated.replace("service-a", "service-b"), dedicated.replace("tenant: t", "tenant: u")]
        {
            let rejection = rows_from(&own, &foreign).remove(0).expect_err("belongs to another instance");
            assert_eq!(rejection.reason, PhaseReason::OnlyOneWorkload);
        }
    }

    #[test]
    fn skips_entries_for_other_nodes() {
        assert!(rows(&GOOD.replace("    state", "    node: node-2\n    state")).is_empty());
        assert_eq!(rows(&GOOD.replace("    state", "    node: node-1\n    state")).len(), 1);
    }

    #[test]
    fn parses_health_check() {
        let check =
            "protocol: http, health: {http_path: /live, interval_ms: 300, timeout_ms: 200, unhealthy_after: 2}}";
        let spec = rows(&GOOD.replace("protocol: http}", check)).remove(0).unwrap();
        assert_eq!(spec.workload.ports[0].health, HealthCheck::Http("/live".to_owned()));

        let interval = Duration::from_millis(300);
        let timeout = Duration::from_millis(200);
        assert_eq!(spec.health, HealthPlan { interval, timeout, unhealthy_after: 2 });

        let spec = rows(GOOD).remove(0).unwrap();
        assert_eq!((&spec.workload.ports[0].health, spec.health), (&HealthCheck::Connect, HealthPlan::default()));
    }

    #[test]
    fn uds_backend_shares_one_socket() {
        let ports =
            "[{name: https, port: 443, mode: mtls, protocol: http}, {name: raw, port: 5, target_port: 6, mode: tcp}]";
        let text = GOOD
            .replace("{hybrid: {file: v.sock, half_close: false}}", "{uds: {file: app.sock}}")
            .replace("    boot_token: 000102030405060708090a0b0c0d0e0f\n", "")
            .replace("[{name: https, port: 8443, target_port: 8080, mode: mtls, protocol: http}]", ports);

        let spec = rows(&text).remove(0).unwrap();
        let socket = PortTarget::Socket("app.sock".to_owned());
        assert!(spec.workload.ports.len() == 2 && spec.workload.ports.iter().all(|port| port.target == socket));
        assert!(!spec.guest.boot_token.matches(&[0; 16]), "an unset boot token must not match");

        let other = text.replace("target_port: 6", "target_unix: other.sock");
        let error = source().parse(other.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("the app has one socket for all ports"), "{error}");

        let requested = format!("{text}    uds_socket: uds/app.sock\n    guest: {{runtime_class: external}}\n");
        let spec = rows(&requested).remove(0).unwrap();
        assert_eq!(spec.delivery.map(|delivery| delivery.to_string()).as_deref(), Some("uds/app.sock"));
    }

    #[test]
    fn converts_entry_to_spec() {
        let spec = rows(GOOD).remove(0).unwrap();
        assert_eq!(spec.state, State::Ready);
        assert_eq!(spec.workload.spiffe_id.as_str(), "spiffe://dev.invalid/t/t/w/service-a");
        assert_eq!((spec.generation, spec.workload.ports[0].port), (3, 8443));

        let hybrid = Backend::Hybrid { file: "v.sock".into(), vmm_uid: None, half_close: false };
        assert_eq!(spec.guest.backend, hybrid);
        assert_eq!(spec.dependencies[0].host.as_str(), "db.t.nova");
        assert!(spec.guest.boot_token.matches(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]));
    }
}
