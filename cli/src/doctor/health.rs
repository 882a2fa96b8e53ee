//! Checks of the running node.

use std::time::Duration;

use nova_agent::admin::NodeStatus;
use nova_agent::pods::Phase;
use serde_json::Value;

use super::{Check, Outcome, Scope, problem};
use crate::home::Home;
use crate::node::{self, Instance};
use crate::workload::TENANT;

/// How long to wait for a node that may still be starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
const RESTART: &str = "nova node stop && nova node start";

pub(super) fn check(home: &Home) -> Vec<Check> {
    let is_settled = || node::status(home).map_or(node::daemon_pid(home).is_none(), |status| agent(&status).is_ok());
    let _timed_out = node::poll(STARTUP_TIMEOUT, || Ok(is_settled().then_some(())));
    let status = match node::status(home) {
        Ok(status) => status,
        Err(_) if node::daemon_pid(home).is_none() => {
            return vec![Check::new("node", Scope::All, Ok("not running; starts on first use".to_owned()))];
        }
        Err(_) => {
            let detail = format!("the node agent is not responding: see {}", home.join("node/node.log").display());
            return vec![Check::new("node", Scope::All, problem(detail, RESTART))];
        }
    };
    let mut checks = vec![Check::new("node", Scope::All, agent(&status))];
    for instance in node::instances(home) {
        let workload = instance.workload.as_ref().map(|name| format!("{TENANT}/{name}")).unwrap_or_default();
        let Some(managed) = status.supervisors.iter().find(|managed| managed.dedicated == workload) else { continue };
        let (name, scope) = match &instance.workload {
            None => ("supervisor".to_owned(), Scope::All),
            Some(workload) => (format!("supervisor of {workload}"), Scope::Optional),
        };
        let ready = instance.query("ready");
        let outcome =
            ready.as_ref().map_or_else(|| problem(format!("not running. {}", managed.reason), RESTART), readiness);
        checks.push(Check::new(&name, scope, outcome));
        let warnings = ready.iter().flat_map(|ready| list(&ready["warnings"])).filter_map(Value::as_str);
        checks.extend(warnings.map(|warning| Check::new(&name, Scope::Optional, problem(warning, RESTART))));
        checks.extend(instance.workload.is_none().then(|| bundle(&instance)).flatten());
    }
    for pod in status.pods.iter().map(|pod| &pod.status).filter(|pod| pod.phase == Phase::Failed) {
        let fix = format!("nova logs {0}; nova start {0}", pod.workload);
        checks.push(Check::new(format!("workload {}", pod.workload), Scope::Optional, problem(&pod.reason, fix)));
    }
    checks
}

fn agent(status: &NodeStatus) -> Outcome {
    let problems = [&status.errors[..], &status.missing_prerequisites].concat();
    if !problems.is_empty() {
        return problem(problems.join("; "), RESTART);
    }
    Ok(status.accel.as_ref().map_or("running without microVMs".to_owned(), |accel| format!("running with {accel}")))
}

fn readiness(ready: &Value) -> Outcome {
    if ready["ready"] == true {
        return Ok("ready".to_owned());
    }
    let messages =
        list(&ready["checks"]).filter(|check| check["ok"] != true).filter_map(|check| check["message"].as_str());
    problem(messages.collect::<Vec<_>>().join("; "), RESTART)
}

/// Checks the active bundle. Its absence is already reported as a lack of readiness.
fn bundle(instance: &Instance) -> Option<Check> {
    let policy = instance.query("policy")?;
    let expires = policy["expires"].as_str()?;
    let outcome = match policy["stale"].as_bool()? {
        true => problem(format!("expired at {expires} and was not renewed"), RESTART),
        false => Ok(format!("valid until {expires}; renews itself")),
    };
    Some(Check::new("policy bundle", Scope::All, outcome))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
