//! `nova-scenario bench-kubernetes`: measures the controller against a real API server with Node and Pod objects.
//!
//! Each namespace has 20 workloads with 5 pods, a Service and a Policy of 4 rules each, and one Policy for all its pods.
//! The replicas of a workload are on different nodes. One more namespace has 5 nodes to itself, so that the same rule
//! change can be measured before and after the rest of the cluster exists.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use serde::Serialize;
use serde_json::{Value, json};

use super::table::{Format, Spread};
use crate::kubernetes::{Cluster, wait_until};
use crate::lab::artifacts::Artifacts;

const WORKLOADS: usize = 20;
const REPLICAS: usize = 5;
const LOADERS: usize = 4;
/// A step ends when the controller has written nothing and used less than 2% of a core for this long.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
const TICKS_PER_SECOND: f64 = 100.0;
const API: &str = "/apis/nova.io/v1alpha1";
const NOTES: &str = "\
- Cells give the median and the range over the rounds. Times run from the
  request to the first and the last NodeConfig that a watch reports.
- *rule* changes one rule of a further namespace, which has 100 pods on 5 nodes
  of its own. *rule, small* is that change while the cluster has nothing else.
- *Policy* deletes one workload's Policy, and *wide Policy* one that selects a
  whole namespace. *pod* adds a replica.";

/// Arguments of `nova-scenario bench-kubernetes`.
#[derive(clap::Args)]
pub struct Args {
    /// Number of Node objects. Each has 20 pods
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(5..))]
    nodes: u16,
    /// Number of times that each change is measured
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Print one JSON object instead of a table
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Step {
    ColdStart,
    RuleInSmallCluster,
    Rule,
    Pod,
    Policy,
    WidePolicy,
}

/// One round of a step. Times are measured from the request, or from the start of the process.
#[derive(Serialize)]
struct Sample {
    first_seconds: f64,
    last_seconds: f64,
    node_configs: usize,
    cpu_seconds: f64,
}

type Samples = BTreeMap<Step, Vec<Sample>>;

/// Observes the controller's process and its writes.
struct Observer<'a> {
    cluster: &'a Cluster,
    writes: Receiver<SystemTime>,
    cpu_seconds: f64,
    samples: Samples,
}

/// Runs the benchmark and prints its results.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    let nodes = usize::from(args.nodes);
    let namespaces = usize::from(args.nodes) / REPLICAS;
    install(&cluster)?;

    let writes = watch_node_configs(&cluster)?;
    let mut observer = Observer { cluster: &cluster, writes, cpu_seconds: 0.0, samples: Samples::new() };

    let separate_team = namespaces;
    populate(&cluster, nodes..nodes + REPLICAS, separate_team..separate_team + 1)?;
    observer.start_controller(REPLICAS)?;
    for round in 0..args.rounds {
        observer.change_rule(Step::RuleInSmallCluster, separate_team, 1000 + round)?;
    }

    cluster.stop_controller(0)?;
    populate(&cluster, 0..nodes, 0..namespaces)?;
    let cold_start = observer.start_controller(nodes)?;
    observer.samples.insert(Step::ColdStart, vec![cold_start]);

    for round in 0..args.rounds {
        observer.change_rule(Step::Rule, separate_team, 2000 + round)?;
        observer.add_pod(nodes - 1)?;
        observer.delete_policy(Step::Policy, "app-0")?;
        observer.delete_policy(Step::WidePolicy, "all")?;
    }

    let peak = observer.read_peak_mib()?;
    let samples = observer.samples;
    let workloads = namespaces * WORKLOADS;
    let pods = namespaces * WORKLOADS * REPLICAS;
    if args.json {
        println!("{}", json!({"nodes": nodes, "pods": pods, "peak_rss_mib": peak, "steps": samples}));
    } else {
        let rules = workloads * 4 + namespaces;
        let cores = std::thread::available_parallelism()?;
        println!("{nodes} nodes, {pods} pods, {workloads} workloads, {rules} rules, {namespaces} namespaces.");
        println!("The controller, the API server and etcd share {cores} cores.");
        println!("The controller's peak memory is {peak:.0} MiB.\n\n{NOTES}\n");
        print_tables(&samples);
    }

    Ok(())
}

impl Observer<'_> {
    fn start_controller(&mut self, new_nodes: usize) -> anyhow::Result<Sample> {
        self.cluster.start_controller(0, &[])?;
        self.cpu_seconds = 0.0;

        let start = self.cluster.path("/run/controller-0.pid").metadata()?.modified()?;
        self.measure(start, new_nodes)
    }

    /// Sets the port of one workload's external rule.
    fn change_rule(&mut self, step: Step, team: usize, port: u16) -> anyhow::Result<()> {
        let path = format!("{API}/namespaces/team-{team}/policies/app-0");
        let mut policy = self.cluster.request("GET", &path, None)?;
        policy["spec"]["rules"][3]["to"]["port"] = json!(port);

        let sample = self.request("PUT", &path, Some(&policy))?;
        self.samples.entry(step).or_default().push(sample);
        Ok(())
    }

    /// Measures the creation of a pod, and deletes it again.
    fn add_pod(&mut self, node: usize) -> anyhow::Result<()> {
        let pods = "/api/v1/namespaces/team-0/pods";
        let sample = self.request("POST", pods, Some(&pod(0, 0, REPLICAS, node)))?;
        self.samples.entry(Step::Pod).or_default().push(sample);

        self.request("DELETE", &format!("{pods}/app-0-{REPLICAS}?gracePeriodSeconds=0"), None).map(drop)
    }

    /// Measures the deletion of a Policy, and restores it.
    fn delete_policy(&mut self, step: Step, name: &str) -> anyhow::Result<()> {
        let policies = format!("{API}/namespaces/team-0/policies");
        let path = format!("{policies}/{name}");
        let mut policy = self.cluster.request("GET", &path, None)?;

        let sample = self.request("DELETE", &path, None)?;
        self.samples.entry(step).or_default().push(sample);

        policy["metadata"] = json!({"name": name});
        self.request("POST", &policies, Some(&policy)).map(drop)
    }

    fn request(&mut self, method: &str, path: &str, object: Option<&Value>) -> anyhow::Result<Sample> {
        self.cpu_seconds = self.read_cpu_seconds()?;
        let start = SystemTime::now();
        self.cluster.request(method, path, object)?;
        self.measure(start, 1)
    }

    fn measure(&mut self, start: SystemTime, min_writes: usize) -> anyhow::Result<Sample> {
        let writes = (0..min_writes).map(|_| self.writes.recv_timeout(WRITE_TIMEOUT)).collect::<Result<Vec<_>, _>>();
        let mut writes = writes.with_context(|| self.cluster.log("controller-0"))?;
        let before = self.cpu_seconds;

        loop {
            let last = self.cpu_seconds;
            let count = writes.len();
            std::thread::sleep(IDLE_INTERVAL);
            self.cpu_seconds = self.read_cpu_seconds()?;
            writes.extend(self.writes.try_iter());

            if writes.len() == count && self.cpu_seconds - last < IDLE_INTERVAL.as_secs_f64() / 50.0 {
                break;
            }
        }

        Ok(Sample {
            first_seconds: writes.first().context("no write")?.duration_since(start)?.as_secs_f64(),
            last_seconds: writes.last().context("no write")?.duration_since(start)?.as_secs_f64(),
            node_configs: writes.len(),
            cpu_seconds: self.cpu_seconds - before,
        })
    }

    fn read_peak_mib(&self) -> anyhow::Result<f64> {
        let status = self.read_proc("status")?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        Ok(peak.context("no VmHWM")?.parse::<f64>()? / 1024.0)
    }

    fn read_cpu_seconds(&self) -> anyhow::Result<f64> {
        // Fields 14 and 15 of proc_pid_stat(5).
        let ticks: Result<f64, _> = self.read_proc("stat")?.split(' ').skip(13).take(2).map(str::parse::<f64>).sum();
        Ok(ticks? / TICKS_PER_SECOND)
    }

    fn read_proc(&self, file: &str) -> anyhow::Result<String> {
        let pid = std::fs::read_to_string(self.cluster.path("/run/controller-0.pid"))?;
        Ok(std::fs::read_to_string(self.cluster.path(&format!("/proc/{}/{file}", pid.trim())))?)
    }
}

impl Step {
    fn label(self) -> &'static str {
        match self {
            Self::ColdStart => "cold start",
            Self::RuleInSmallCluster => "rule, small",
            Self::Rule => "rule",
            Self::Pod => "pod",
            Self::Policy => "Policy",
            Self::WidePolicy => "wide Policy",
        }
    }
}

/// Returns the time of each change. The watch asks for table rows, which are cheap to receive.
fn watch_node_configs(cluster: &Cluster) -> anyhow::Result<Receiver<SystemTime>> {
    // The API server ends a watch that falls behind, and refuses one until its cache is initialized.
    let script = format!(
        r#"version=0
           while sleep 0.05; do
             while read -r event; do
               [[ $event =~ resourceVersion\":\"([0-9]+) ]] && version=${{BASH_REMATCH[1]}} && echo
             done < <(curl --silent --insecure --no-buffer --header 'Authorization: Bearer admin' \
               --header 'Accept: application/json;as=Table;v=v1;g=meta.k8s.io' \
               "https://10.88.0.1:6443{API}/nodeconfigs?watch=1&includeObject=None&resourceVersion=$version")
           done"#
    );

    let mut watch = cluster.command("bash").args(["-c", &script]).stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(watch.stdout.take().context("no pipe")?).lines();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let _ = lines.map_while(Result::ok).try_for_each(|_| sender.send(SystemTime::now()));
        watch.wait()
    });

    Ok(receiver)
}

fn install(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.install_chart("--set runc.enabled=true")?;

    // The pods are created before the controller starts, in the form that its webhook would give them.
    cluster.kubectl("delete validatingwebhookconfiguration nova-resources")?;
    cluster.kubectl("delete mutatingwebhookconfiguration nova")?;

    let mut probe = pod(0, 0, 0, 0);
    probe["metadata"]["namespace"] = json!("default");
    probe["spec"]["serviceAccountName"] = json!("default");
    wait_until("the webhook is gone", || create(cluster, "--dry-run=server", std::slice::from_ref(&probe)))
}

fn create(cluster: &Cluster, options: &str, items: &[Value]) -> anyhow::Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
    cluster.kubectl_input(&format!("create --validate=false --filename=- {options}"), &list).map(drop)
}

/// Creates `nodes`, and spreads the pods of `teams` over them.
fn populate(cluster: &Cluster, nodes: Range<usize>, teams: Range<usize>) -> anyhow::Result<()> {
    let objects = nodes.clone().map(|node| object("v1", "Node", None, &format!("node-{node}"), Value::Null));
    create(cluster, "", &Vec::from_iter(objects))?;

    let create_team = |team| create(cluster, "", &namespace(team, &nodes));
    let load = |first| teams.clone().skip(first).step_by(LOADERS).try_for_each(create_team);
    std::thread::scope(|scope| {
        let loaders: Vec<_> = (0..LOADERS).map(|first| scope.spawn(move || load(first))).collect();
        loaders.into_iter().try_for_each(|loader| loader.join().ok().context("a loader panicked")?)
    })
}

fn namespace(team: usize, nodes: &Range<usize>) -> Vec<Value> {
    let policy = |name: &str, rules| object("nova.io/v1alpha1", "Policy", Some(team), name, json!({"rules": rules}));
    let all = json!({"from": {"labels": {"tier": "app"}}, "to": {"external": "logs.example.com", "port": 443}});
    let mut objects =
        vec![object("v1", "Namespace", None, &format!("team-{team}"), Value::Null), policy("all", vec![all])];
    for app in 0..WORKLOADS {
        let name = format!("app-{app}");
        let call = |offset| {
            let to = json!({"workload": format!("app-{}", (app + offset) % WORKLOADS), "port": "http"});
            json!({"from": {"workload": name}, "to": to, "http": {"methods": ["GET", "POST"], "paths": ["/v1/**", "/health"]}})
        };

        let external = json!({"from": {"workload": name}, "to": {"external": "api.example.com", "port": 443}});
        let service =
            json!({"clusterIP": "None", "selector": {"app": name}, "ports": [{"port": 80, "targetPort": "http"}]});
        objects.push(object("v1", "ServiceAccount", Some(team), &name, Value::Null));
        objects.push(object("v1", "Service", Some(team), &name, service));
        objects.push(policy(&name, (1..=3).map(call).chain([external]).collect()));
        let first = (team * WORKLOADS + app) * REPLICAS;
        objects.extend(
            (0..REPLICAS).map(|replica| pod(team, app, replica, nodes.start + (first + replica) % nodes.len())),
        );
    }

    objects
}

fn pod(team: usize, app: usize, replica: usize, node: usize) -> Value {
    let spec = json!({
        "nodeName": format!("node-{node}"), "runtimeClassName": "nova-runc", "serviceAccountName": format!("app-{app}"),
        "containers": [{"name": "app", "image": "app", "ports": [{"name": "http", "containerPort": 8080}]}],
    });

    let mut pod = object("v1", "Pod", Some(team), &format!("app-{app}-{replica}"), spec);
    pod["metadata"]["labels"] = json!({"app": format!("app-{app}"), "tier": "app"});
    pod["metadata"]["annotations"] = json!({"required-plugins.noderesource.dev/pod": r#"["nova"]"#});
    pod
}

fn object(version: &str, kind: &str, team: Option<usize>, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": team.map(|team| format!("team-{team}"))});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn print_tables(samples: &Samples) {
    let header = vec!["step", "nodes", "first bundle s", "last bundle s", "CPU ms/node"];
    let rows = samples.iter().map(|(step, rounds)| row(*step, rounds));
    println!("{}\n", Format::Markdown.render(header, rows));

    let pairs = || samples[&Step::Rule].iter().zip(&samples[&Step::RuleInSmallCluster]);
    let ratios = vec![
        "rule / rule, small".to_owned(),
        cell(pairs().map(|(large, small)| large.last_seconds / small.last_seconds), 2),
        cell(pairs().map(|(large, small)| large.cpu_seconds / small.cpu_seconds), 2),
    ];
    println!("{}", Format::Markdown.render(vec!["ratio", "last bundle", "CPU"], std::iter::once(ratios)));
}

fn row(step: Step, rounds: &[Sample]) -> Vec<String> {
    vec![
        step.label().to_owned(),
        rounds.iter().map(|sample| sample.node_configs).max().unwrap_or_default().to_string(),
        cell(rounds.iter().map(|sample| sample.first_seconds), 2),
        cell(rounds.iter().map(|sample| sample.last_seconds), 2),
        cell(rounds.iter().map(|sample| 1000.0 * sample.cpu_seconds / sample.node_configs as f64), 0),
    ]
}

fn cell(values: impl Iterator<Item = f64>, decimals: usize) -> String {
    match Vec::from_iter(values).as_slice() {
        [single] => format!("{single:.decimals$}"),
        rounds => format!("{:.decimals$}", Spread::new(rounds)),
    }
}
