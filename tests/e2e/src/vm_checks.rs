//! Checks that run inside a test VM, and report to the test through the VM's console.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

/// The kernel parameter that marks a test VM.
pub const KERNEL_PARAMETER: &str = "nova.test_vm";

/// Other processes also write to the console, so a report ends its line but may not start it.
const MARKER: &str = "check result: ";

/// The result of one check.
#[derive(Deserialize, Serialize)]
pub struct CheckReport {
    /// The name of the check.
    pub name: String,
    /// What the check observed, or why it failed.
    pub outcome: Result<String, String>,
    seconds: f32,
}

/// Fails outside a test VM, so that no check uses the `AF_VSOCK` of a real host.
pub fn require_test_vm() -> anyhow::Result<()> {
    let command_line = std::fs::read_to_string("/proc/cmdline").context("/proc/cmdline")?;
    let is_test_vm = command_line.split_whitespace().any(|parameter| parameter == KERNEL_PARAMETER);

    ensure!(is_test_vm, "this runs only in a virtual machine that `cargo xtask test` boots");
    Ok(())
}

/// Writes the result of a check to the console.
pub fn report(name: &str, outcome: anyhow::Result<String>, duration: Duration) {
    let outcome = outcome.map_err(|error| format!("{error:#}"));
    let report = CheckReport { name: name.to_owned(), outcome, seconds: duration.as_secs_f32() };

    println!("{MARKER}{}", serde_json::json!(report));
}

/// Returns the report in a line of the console, if it has one.
pub fn parse(line: &str) -> Option<CheckReport> {
    let (_, json) = line.split_once(MARKER)?;
    serde_json::from_str(json).ok()
}
