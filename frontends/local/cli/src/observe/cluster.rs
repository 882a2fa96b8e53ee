//! Reads decisions from a Kubernetes cluster through `kubectl`, so that the user's kubeconfig and RBAC apply.
//!
//! Node agents publish denied and failed calls as Events of the pod, with the audit record in an annotation. The complete
//! logs cover all namespaces, so reading them needs the right to exec into the agents.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;

use anyhow::{Context, anyhow, bail, ensure};
use nova_audit::{Field, RECORD_ANNOTATION, Record};
use nova_daemon::audit::LogReader;
use serde_json::Value;

use super::event::{Event, decision_id};
use crate::kubectl::{Kubectl, text};
use crate::output::escape;

/// The namespace that nova is usually installed in.
pub(super) const NOVA_NAMESPACE: &str = "nova-system";

/// Selects a cluster instead of the local node.
#[derive(Default, clap::Args)]
#[command(next_help_heading = "Kubernetes")]
pub(crate) struct ClusterArgs {
    #[command(flatten)]
    kubectl: Kubectl,
    /// Read all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Read the nodes' audit logs, which include allowed and repeated calls
    ///
    /// Needs the right to exec into pods of the namespace that nova is installed in.
    #[arg(long, value_name = "NOVA_NAMESPACE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = NOVA_NAMESPACE)]
    audit_logs: Option<String>,
}

/// The records of a cluster, copied to a file so that they can be read like a local log.
pub(super) struct ClusterLog<'a> {
    args: &'a ClusterArgs,
    /// Has no name, so nothing is left behind after Ctrl-C.
    file: File,
    /// The records of the last fetch.
    seen: HashSet<NodeRecord>,
}

/// An audit record, with the node that supplied it.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct NodeRecord {
    pub(super) node: String,
    pub(super) line: String,
}

impl ClusterArgs {
    pub(crate) fn is_selected(&self) -> bool {
        self.kubectl.is_selected() || self.all_namespaces || self.audit_logs.is_some()
    }

    pub(super) fn is_all_namespaces(&self) -> bool {
        self.all_namespaces
    }

    pub(super) fn has_allowed_calls(&self) -> bool {
        self.audit_logs.is_some()
    }

    /// Returns the options that repeat this selection, for suggested commands.
    pub(super) fn options(&self, namespace: &str) -> String {
        let mut options = format!("--namespace={namespace}");
        if let Some(context) = &self.kubectl.context {
            options += &format!(" --context={context}");
        }
        if let Some(nova_namespace) = &self.audit_logs {
            options += &format!(" --audit-logs={nova_namespace}");
        }

        escape(&options)
    }

    /// Fetches the records and finds a decision. The logs are readable as long as the first value lives.
    pub(super) fn find(&self, id: &str) -> anyhow::Result<(ClusterLog<'_>, [LogReader; 1], Event)> {
        let coverage = match self.audit_logs {
            Some(_) => "only the end of each node's log is read",
            None => "Events expire, and omit allowed calls and most repeats; check --namespace, or try --audit-logs",
        };

        let (copy, log) = ClusterLog::open(self)?;
        let logs = [log];
        let event = Event::find(&logs, id).map_err(|error| anyhow!("{error:#} ({coverage})"))?;
        Ok((copy, logs, event))
    }

    fn fetch(&self) -> anyhow::Result<Vec<NodeRecord>> {
        let mut records = match &self.audit_logs {
            Some(nova_namespace) => self.fetch_logs(nova_namespace)?,
            None => self.fetch_events()?,
        };
        records.sort_by(|a, b| Field::Time.peek(&a.line).cmp(&Field::Time.peek(&b.line)));
        Ok(records)
    }

    fn fetch_events(&self) -> anyhow::Result<Vec<NodeRecord>> {
        match &self.kubectl.namespace {
            Some(namespace) => event_records(&self.kubectl, &["--namespace", namespace]),
            None if self.all_namespaces => event_records(&self.kubectl, &["--all-namespaces"]),
            None => event_records(&self.kubectl, &[]),
        }
    }

    fn fetch_logs(&self, nova_namespace: &str) -> anyhow::Result<Vec<NodeRecord>> {
        let namespace = self.kubectl.current_namespace()?;
        let mut command = vec!["nova-kube-agent", "audit"];
        if !self.all_namespaces {
            command.extend(["--namespace", &namespace]);
        }

        let mut records = Vec::new();
        for (node, agent) in agents(&self.kubectl, nova_namespace)? {
            let add = |line: &str| records.push(NodeRecord { node: node.clone(), line: line.to_owned() });
            self.kubectl.exec(nova_namespace, &agent, &command, add)?;
        }

        Ok(records)
    }
}

impl<'a> ClusterLog<'a> {
    /// Fetches the records, which become the history of the returned log.
    pub(super) fn open(args: &'a ClusterArgs) -> anyhow::Result<(Self, LogReader)> {
        let mut copy = Self { args, file: tempfile::tempfile()?, seen: HashSet::new() };
        copy.refresh()?;
        let log = LogReader::open(format!("/proc/self/fd/{}", copy.file.as_raw_fd()).into())?;
        Ok((copy, log))
    }

    /// Checks that a decision comes from a node of its workload. Admission has checked that for an Event, but a node can
    /// put anything in its own log.
    pub(super) fn check_origin(&self, event: &Event) -> anyhow::Result<()> {
        let node = reporter(&self.seen, event)?;
        if self.args.audit_logs.is_none() {
            return Ok(());
        }

        let config = self.args.kubectl.run(&["get", "nodeconfigs.nova.io", "--output=json", node])?;
        ensure!(
            has_run_workload(&serde_json::from_str(&config)?, event),
            "node {node} reported {} but has not run its workload, so it may be forged: repeat the call",
            event.id()
        );
        Ok(())
    }

    /// Fetches the records again, and appends the new ones to the log.
    pub(super) fn refresh(&mut self) -> anyhow::Result<()> {
        let records = self.args.fetch()?;
        let added = records.iter().filter(|record| !self.seen.contains(*record));
        let lines: String = added.flat_map(|record| [record.line.as_str(), "\n"]).collect();
        self.file.write_all(lines.as_bytes())?;

        self.seen = records.into_iter().collect();
        Ok(())
    }
}

/// Returns the name of the running agent pod of each node.
pub(super) fn agents(kubectl: &Kubectl, nova_namespace: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let selector = "--selector=app.kubernetes.io/name=nova-node";
    let pods =
        kubectl.list(&["pods", "--namespace", nova_namespace, selector, "--field-selector=status.phase=Running"])?;
    ensure!(!pods.is_empty(), "no nova-node pod runs in {nova_namespace}: see --help to name nova's namespace");

    let entry = |pod| (text(pod, "/spec/nodeName").to_owned(), text(pod, "/metadata/name").to_owned());
    Ok(pods.iter().map(entry).collect())
}

/// Returns the records in the Events of the namespaces that the kubectl options in `scope` select.
pub(super) fn event_records(kubectl: &Kubectl, scope: &[&str]) -> anyhow::Result<Vec<NodeRecord>> {
    let events = kubectl.list(&[&["events", "--field-selector=involvedObject.kind=Pod"], scope].concat())?;
    Ok(events.iter().filter_map(record_of).collect())
}

/// Extracts the audit record of an Event. It can speak only for the Event's namespace.
pub(super) fn record_of(event: &Value) -> Option<NodeRecord> {
    let metadata = &event["metadata"];
    let line = metadata["annotations"][RECORD_ANNOTATION].as_str().filter(|line| !line.contains('\n'))?;
    let record = Record::parse(line).ok()?;

    let tenant = record.tenant();
    let namespace = metadata["namespace"].as_str()?;
    let node = event["reportingInstance"].as_str()?.to_owned();
    if tenant == namespace { Some(NodeRecord { node, line: line.to_owned() }) } else { None }
}

/// Returns the node that supplied `event`. Fails if another one uses the same ID, as a forgery would to replace it.
pub(super) fn reporter<'a>(records: &'a HashSet<NodeRecord>, event: &Event) -> anyhow::Result<&'a str> {
    let is_source = |record: &&NodeRecord| Record::parse(&record.line).is_ok_and(|own| own == *event.record());
    let sources: Vec<_> = records.iter().filter(is_source).collect();
    let source = *sources.first().context("no node has reported this decision")?;

    // With an ID nested in an unknown field, lines that are found under different IDs can parse to the same record.
    let ids: HashSet<_> = sources.iter().map(|source| decision_id(&source.line)).collect();
    if let Some(other) =
        records.iter().find(|other| other.node != source.node && ids.contains(&decision_id(&other.line)))
    {
        let nodes = escape(&format!("{} and {}", source.node, other.node));
        bail!("nodes {nodes} both reported {}, so one has forged it: tell the cluster's administrator", event.id());
    }
    Ok(&source.node)
}

/// Returns whether the node of a NodeConfig runs the workload that recorded `event`, or has done so recently.
pub(super) fn has_run_workload(config: &Value, event: &Event) -> bool {
    let key = format!("{}/{}", event.tenant(), event.workload());
    if config["spec"]["formerWorkloads"].get(&key).is_some() {
        return true;
    }

    let pods = config["spec"]["pods"].as_object().into_iter().flatten();
    let mut endpoints = pods.map(|(_, pod)| &pod["endpoint"]);
    endpoints.any(|own| own["tenant"] == event.tenant() && own["workload_id"] == event.workload())
}
