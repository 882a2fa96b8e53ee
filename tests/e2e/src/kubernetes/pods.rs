//! Helpers for pods in the `default` namespace.

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::{Cluster, NODE_NAME, TIMEOUT};
use crate::lab::wait_for;

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";

impl Cluster {
    /// Creates a pod bound to this node, with a termination grace period of one second.
    pub fn create_pod(&self, name: &str, mut spec: Value) -> anyhow::Result<()> {
        spec["nodeName"] = json!(NODE_NAME);
        spec["terminationGracePeriodSeconds"] = json!(1);
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        self.request("POST", PODS_PATH, Some(&pod)).map(drop)
    }

    /// Returns the pod object, or `None` if it does not exist.
    pub fn pod(&self, name: &str) -> anyhow::Result<Option<Value>> {
        let list = self.request("GET", &format!("{PODS_PATH}?fieldSelector=metadata.name={name}"), None)?;
        Ok(list["items"].get(0).cloned())
    }

    /// Waits until all containers of a pod are running, and returns the pod.
    ///
    /// # Errors
    /// Fails on timeout, with the pod's events.
    pub fn wait_running(&self, name: &str) -> anyhow::Result<Value> {
        let running = wait_for(&format!("pod {name} is running"), TIMEOUT, || {
            let pod = self.pod(name)?.context("pod does not exist")?;
            let states = pod["status"]["containerStatuses"].as_array().map_or(&[][..], Vec::as_slice);
            let all_running = !states.is_empty() && states.iter().all(|state| state["state"]["running"].is_object());
            if all_running { Ok(pod) } else { bail!("{}", pod["status"]) }
        });
        running.with_context(|| format!("events: {:#?}", self.events(name).unwrap_or_default()))
    }

    /// Returns a pod's events as `reason: message`.
    pub fn events(&self, name: &str) -> anyhow::Result<Vec<String>> {
        let path = format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={name}");
        let list = self.request("GET", &path, None)?;
        let describe = |event: &Value| {
            let field_str = |field: &str| event[field].as_str().unwrap_or_default().to_owned();
            format!("{}: {}", field_str("reason"), field_str("message"))
        };
        Ok(list["items"].as_array().into_iter().flatten().map(describe).collect())
    }

    /// Waits for a pod event with the given reason and returns it.
    pub fn wait_event(&self, name: &str, reason: &str) -> anyhow::Result<String> {
        wait_for(&format!("event {reason} of pod {name}"), TIMEOUT, || {
            let events = self.events(name)?;
            let found = events.iter().find(|event| event.starts_with(reason)).cloned();
            found.with_context(|| format!("events: {events:#?}"))
        })
    }

    /// Returns the log of a single-container pod.
    pub fn logs(&self, name: &str) -> anyhow::Result<String> {
        self.request_text("GET", &format!("{PODS_PATH}/{name}/log"), None)
    }

    /// Deletes a pod and waits until it is gone.
    pub fn delete_pod(&self, name: &str) -> anyhow::Result<()> {
        self.request("DELETE", &format!("{PODS_PATH}/{name}"), None)?;
        wait_for(&format!("pod {name} is gone"), TIMEOUT, || match self.pod(name)? {
            None => Ok(()),
            Some(pod) => bail!("pod still exists: {}", pod["status"]),
        })
    }
}
