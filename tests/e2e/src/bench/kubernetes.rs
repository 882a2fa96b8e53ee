//! `nova-scenario bench-kubernetes`: measures the controller against a real API server with Node and Pod objects.
//!
//! Each namespace has 20 workloads with 5 pods, a Service and a Policy of 4 rules each, and one Policy for all its pods.
//! The replicas of a workload are on different nodes.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;
use serde_json::{Value, json};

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

/// Arguments of `nova-scenario bench-kubernetes`.
#[derive(clap::Args)]
pub struct Args {
    /// Number of Node objects. Each has 20 pods
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(5..))]
    nodes: u16,
    /// Print one JSON object instead of a table
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Row {
    step: &'static str,
    /// From the request, or the start of the process, to the last NodeConfig that a watch reports.
    seconds: f64,
    node_configs: usize,
    cpu_seconds: f64,
    peak_rss_mib: f64,
}

/// Observes the controller's process and its writes.
struct Observer<'a> {
    cluster: &'a Cluster,
    writes: Receiver<SystemTime>,
    cpu_seconds: f64,
}

/// Runs the benchmark and prints its results.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    let nodes = usize::from(args.nodes);
    let namespaces = usize::from(args.nodes) / REPLICAS;
    populate(&cluster, nodes, namespaces)?;
    let mut observer = Observer { cluster: &cluster, writes: watch_node_configs(&cluster)?, cpu_seconds: 0.0 };
    cluster.start_controller(0, &[])?;

    let start = cluster.path("/run/controller-0.pid").metadata()?.modified()?;
    let mut rows = vec![observer.measure("cold start", start, nodes)?];
    let policies = format!("{API}/namespaces/team-0/policies");
    for (step, method, path, object) in [
        ("Policy deleted", "DELETE", format!("{policies}/app-0"), None),
        ("pod added", "POST", "/api/v1/namespaces/team-0/pods".to_owned(), Some(pod(0, 0, REPLICAS, nodes - 1))),
        ("namespace-wide Policy deleted", "DELETE", format!("{policies}/all"), None),
    ] {
        let start = SystemTime::now();
        cluster.request(method, &path, object.as_ref())?;
        rows.push(observer.measure(step, start, 1)?);
    }

    let workloads = namespaces * WORKLOADS;
    let pods = namespaces * WORKLOADS * REPLICAS;
    if args.json {
        println!("{}", json!({"nodes": nodes, "pods": pods, "steps": rows}));
    } else {
        let rules = workloads * 4 + namespaces;
        let cores = std::thread::available_parallelism()?;
        println!("{nodes} nodes, {pods} pods, {workloads} workloads, {rules} rules, {namespaces} namespaces.");
        println!("The controller, the API server and etcd share {cores} cores.\n\n{}", table(&rows));
    }

    Ok(())
}

impl Observer<'_> {
    fn measure(&mut self, step: &'static str, start: SystemTime, min_writes: usize) -> anyhow::Result<Row> {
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

        let status = self.read_proc("status")?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        Ok(Row {
            step,
            seconds: writes.last().context("no write")?.duration_since(start)?.as_secs_f64(),
            node_configs: writes.len(),
            cpu_seconds: self.cpu_seconds - before,
            peak_rss_mib: peak.context("no VmHWM")?.parse::<f64>()? / 1024.0,
        })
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

fn populate(cluster: &Cluster, nodes: usize, namespaces: usize) -> anyhow::Result<()> {
    cluster.install_chart("--set runc.enabled=true")?;

    // The pods are created before the controller starts, in the form that its webhook would give them.
    cluster.kubectl("delete validatingwebhookconfiguration nova-resources")?;
    cluster.kubectl("delete mutatingwebhookconfiguration nova")?;
    let create = |options: &str, items: Vec<Value>| {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        cluster.kubectl_input(&format!("create --validate=false --filename=- {options}"), &list).map(drop)
    };

    create("", (0..nodes).map(|node| object("v1", "Node", None, &format!("node-{node}"), Value::Null)).collect())?;
    let mut probe = pod(0, 0, 0, 0);
    probe["metadata"]["namespace"] = json!("default");
    probe["spec"]["serviceAccountName"] = json!("default");
    wait_until("the webhook is gone", || create("--dry-run=server", vec![probe.clone()]))?;

    std::thread::scope(|scope| {
        let load = |first| (first..namespaces).step_by(LOADERS).try_for_each(|team| create("", namespace(team, nodes)));
        let loaders: Vec<_> = (0..LOADERS).map(|first| scope.spawn(move || load(first))).collect();
        loaders.into_iter().try_for_each(|loader| loader.join().ok().context("a loader panicked")?)
    })
}

fn namespace(team: usize, nodes: usize) -> Vec<Value> {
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
        objects.extend((0..REPLICAS).map(|replica| pod(team, app, replica, (first + replica) % nodes)));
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

fn table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["step", "last bundle s", "nodes", "CPU s", "peak MiB"]);

    for Row { step, seconds, node_configs, cpu_seconds, peak_rss_mib } in rows {
        let numbers = [format!("{seconds:.2}"), node_configs.to_string(), format!("{cpu_seconds:.2}")];
        table.add_row([(*step).to_owned()].into_iter().chain(numbers).chain([format!("{peak_rss_mib:.0}")]));
    }

    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}
