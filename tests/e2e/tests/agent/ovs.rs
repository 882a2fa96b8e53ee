//! Runs the `nova_e2e::ovs` checks against a node behind userspace Open vSwitch.

use anyhow::{anyhow, ensure};
use nova_e2e::ovs::{self, CheckResult};

use crate::scenario::{check_all, lab};

#[test]
#[ignore = "system: needs Open vSwitch"]
fn node_behind_switch() -> anyhow::Result<()> {
    let output = lab("ovs").output()?;
    let lines = String::from_utf8_lossy(&output.stdout);
    let results: Vec<CheckResult> = lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    check_all(ovs::names().into_iter().map(|name| {
        let found = results.iter().find(|result| result.name == name);
        let error = found.map_or(Some("did not run"), |result| result.error.as_deref());
        (name, error.map_or(Ok(()), |error| Err(anyhow!("{error}"))))
    }))?;
    ensure!(output.status.success(), "nova-scenario failed with {}", output.status);
    Ok(())
}
