//! Reads decisions from a Kubernetes cluster through `kubectl`, so that the user's kubeconfig and RBAC apply.
//!
//! Node agents publish denied and failed calls as Events of the pod, with the audit record in an annotation. The complete
//! logs cover all namespaces, so reading them needs the right to exec into the agents.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow, bail, ensure};
use nova_daemon::audit::RECORD_ANNOTATION;
use serde_json::Value;

use super::event::Event;
use super::log::{Log, raw_field};
use crate::output::escape;

/// Selects a cluster instead of the local node.
#[derive(Default, clap::Args)]
#[command(next_help_heading = "Kubernetes")]
pub(crate) struct ClusterArgs {
    /// Use kubectl's cluster; implied by the options below
    #[arg(short = 'k', long)]
    cluster: bool,
    /// Namespace [default: the context's]
    #[arg(long)]
    namespace: Option<String>,
    /// Read all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Name of the kubeconfig context
    #[arg(long)]
    context: Option<String>,
    /// Read the nodes' audit logs, which include allowed and repeated calls
    ///
    /// Needs the right to exec into pods of the namespace that nova is installed in.
    #[arg(long, value_name = "NOVA_NAMESPACE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "nova-system")]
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
        let has_value = [&self.namespace, &self.context, &self.audit_logs].iter().any(|option| option.is_some());
        self.cluster || self.all_namespaces || has_value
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
        if let Some(context) = &self.context {
            options += &format!(" --context={context}");
        }
        if let Some(nova_namespace) = &self.audit_logs {
            options += &format!(" --audit-logs={nova_namespace}");
        }

        escape(&options)
    }

    /// Fetches the records and finds a decision. The logs are readable as long as the first value lives.
    pub(super) fn find(&self, id: &str) -> anyhow::Result<(ClusterLog<'_>, [Log; 1], Event)> {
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
        records.sort_by(|a, b| raw_field(&a.line, "time").cmp(&raw_field(&b.line, "time")));
        Ok(records)
    }

    fn fetch_events(&self) -> anyhow::Result<Vec<NodeRecord>> {
        let scope = match &self.namespace {
            Some(namespace) => Some(format!("--namespace={namespace}")),
            None if self.all_namespaces => Some("--all-namespaces".to_owned()),
            None => None,
        };
        let arguments = ["get", "events", "--output=json", "--field-selector=involvedObject.kind=Pod"];
        let output = self.kubectl(arguments.into_iter().chain(scope.as_deref()))?;

        let list: Value = serde_json::from_slice(&output)?;
        Ok(list["items"].as_array().into_iter().flatten().filter_map(record_of).collect())
    }

    fn fetch_logs(&self, nova_namespace: &str) -> anyhow::Result<Vec<NodeRecord>> {
        let text = |output: Vec<u8>| String::from_utf8_lossy(&output).into_owned();
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => text(self.kubectl(["config", "view", "--minify", "--output=jsonpath={..namespace}"])?),
        };

        let namespace = format!("--namespace={}", if namespace.is_empty() { "default" } else { &namespace });
        let scope = format!("--namespace={nova_namespace}");
        let agents = ["--selector=app.kubernetes.io/name=nova-node", "--field-selector=status.phase=Running"];
        let columns = r#"--output=jsonpath={range .items[*]}{.metadata.name} {.spec.nodeName}{"\n"}{end}"#;
        let agents = text(self.kubectl(["get", "pods", columns, &scope].into_iter().chain(agents))?);
        ensure!(!agents.is_empty(), "no nova-node pod runs in {nova_namespace}: use --audit-logs=NOVA_NAMESPACE");

        let mut records = Vec::new();
        for (agent, node) in agents.lines().filter_map(|line| line.split_once(' ')) {
            let mut command = vec!["exec", &scope, "--quiet", agent, "--", "nova-kube-agent", "audit"];
            if !self.all_namespaces {
                command.push(&namespace);
            }

            let log = text(self.kubectl(command)?);
            records.extend(log.lines().map(|line| NodeRecord { node: node.to_owned(), line: line.to_owned() }));
        }

        Ok(records)
    }

    fn kubectl<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new("kubectl");
        if let Some(context) = &self.context {
            command.arg(format!("--context={context}"));
        }
        command.args(arguments);

        // An authentication plugin may prompt.
        match command.stdin(Stdio::inherit()).stderr(Stdio::inherit()).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("kubectl is not on PATH: install it"),
            Err(error) => Err(error).context("failed to run kubectl"),
            Ok(output) if output.status.success() => Ok(output.stdout),
            Ok(_) => bail!("failed to read decisions from the cluster: see kubectl's error above"),
        }
    }
}

impl<'a> ClusterLog<'a> {
    /// Fetches the records, which become the history of the returned log.
    pub(super) fn open(args: &'a ClusterArgs) -> anyhow::Result<(Self, Log)> {
        let mut copy = Self { args, file: tempfile::tempfile()?, seen: HashSet::new() };
        copy.refresh()?;
        let log = Log::open(format!("/proc/self/fd/{}", copy.file.as_raw_fd()).into())?;
        Ok((copy, log))
    }

    /// Checks that a decision comes from a node of its workload. Admission has checked that for an Event, but a node can
    /// put anything in its own log.
    pub(super) fn check_origin(&self, event: &Event) -> anyhow::Result<()> {
        let node = reporter(&self.seen, event)?;
        if self.args.audit_logs.is_none() {
            return Ok(());
        }

        let config = self.args.kubectl(["get", "nodeconfigs.nova.io", "--output=json", node])?;
        ensure!(
            runs_workload(&serde_json::from_slice(&config)?, event),
            "node {node} reported {} but does not run its workload, so it may be forged: repeat the call",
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

/// Extracts the audit record of an Event. It can speak only for the Event's namespace.
pub(super) fn record_of(event: &Value) -> Option<NodeRecord> {
    let metadata = &event["metadata"];
    let line = metadata["annotations"][RECORD_ANNOTATION].as_str().filter(|line| !line.contains('\n'))?;
    let record: Value = serde_json::from_str(line).ok()?;

    let tenant = record["tenant"].as_str()?;
    let namespace = metadata["namespace"].as_str()?;
    let node = event["reportingInstance"].as_str()?.to_owned();
    if tenant == namespace { Some(NodeRecord { node, line: line.to_owned() }) } else { None }
}

/// Returns the node that supplied `event`. Fails if another one uses the same ID, as a forgery would to replace it.
pub(super) fn reporter<'a>(records: &'a HashSet<NodeRecord>, event: &Event) -> anyhow::Result<&'a str> {
    let is_source = |record: &&NodeRecord| serde_json::from_str::<Value>(&record.line).is_ok_and(|own| own == event.0);
    let sources: Vec<_> = records.iter().filter(is_source).collect();
    let source = *sources.first().context("no node has reported this decision")?;

    // With duplicate keys, lines that are found under different IDs can parse to the same record.
    let ids: HashSet<_> = sources.iter().map(|source| decision_id(&source.line)).collect();
    if let Some(other) =
        records.iter().find(|other| other.node != source.node && ids.contains(&decision_id(&other.line)))
    {
        let nodes = escape(&format!("{} and {}", source.node, other.node));
        bail!("nodes {nodes} both reported {}, so one has forged it: tell the cluster's administrator", event.id());
    }
    Ok(&source.node)
}

/// Returns whether a NodeConfig has a pod of the workload that recorded `event`.
pub(super) fn runs_workload(config: &Value, event: &Event) -> bool {
    let pods = config["spec"]["pods"].as_object().into_iter().flatten();
    let mut endpoints = pods.map(|(_, pod)| &pod["endpoint"]);
    endpoints.any(|own| own["tenant"] == event.text("tenant") && own["workload_id"] == event.text("workload"))
}

fn decision_id(line: &str) -> Option<&str> {
    raw_field(line, "decision_id").or_else(|| raw_field(line, "id"))
}
