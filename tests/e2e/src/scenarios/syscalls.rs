//! Syscall supervision scenarios: recording and enforcing a profile, then running hostile code under it.

use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::Value;

use super::egress::str_field;
use super::{Checks, Scenario, SharedState};
use crate::lab::artifacts::GuestKind;
use crate::lab::files::WEB;
use crate::lab::node::LabNode;
use crate::lab::{profiling, wait_for};

/// Time allowed for a record to appear in the audit log.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const PROFILE: Scenario = Scenario {
    id: 17,
    title: "web (Python's HTTP server) starts without a profile and is recorded; its profile is proposed, \
         approved and signed",
    expected: "rejected with a remedy; serves while recording; serves under the profile after a restart",
    run: profile,
};

/// Creates an executable memfd (`MFD_EXEC`). The node is only recording, so a denial must come from the guest kernel.
const EXEC_MEMFD: &str = r#"
try:
    os.memfd_create("program", 0x10)
except OSError as error:
    emit(error.strerror)
"#;

fn profile(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let rejection = profiling::place_without_profile(node)?;
    checks.record(format!("without a profile: {rejection:.40}..."), rejection.contains("nova-policy profile propose"));
    profiling::record(node)?;

    let responses = (profiling::request(node, None)?, profiling::request(node, Some("emit('hello')"))?);
    checks.record(
        format!("while recording: {} and {}", responses.0.status, responses.1.body),
        is_directory_listing(&responses.0.body) && responses.1.body == "hello",
    );

    // Process guests share `vm.memfd_noexec` with the host.
    if node.kind == GuestKind::Microvm {
        let response = profiling::request(node, Some(EXEC_MEMFD))?;
        checks.record(format!("executable memfd: {}", response.body), response.body == "Permission denied");
    }

    profiling::enforce(node)?;
    let rows = node.syscalls.admin_query("profiles")?;
    let row = rows.as_array().and_then(|rows| rows.iter().find(|row| row["workload"] == WEB.id));
    let profile = &row.context("the syscall supervisor has no entry for web")?["profile"];
    checks.record(format!("under a profile approved by {}", profile["approvals"]), profile["sha256"].is_string());

    let response = profiling::request(node, None)?;
    checks.record(
        format!("response under the profile: {}", response.status),
        response.status == 200 && is_directory_listing(&response.body),
    );

    Ok(())
}

fn is_directory_listing(body: &str) -> bool {
    body.contains("Directory listing")
}

pub(super) const HOSTILE: Scenario = Scenario {
    id: 18,
    title: "hostile code in web starts a shell, mounts, opens a raw socket, sets up io_uring and makes an \
         unrecorded syscall",
    expected: "each fails with EPERM while web keeps serving; the audit log gives the reason; one command proposes \
         the denied syscalls",
    run: hostile,
};

/// Python code that attempts forbidden syscalls and prints each name with its errno.
const HOSTILE_CODE: &str = r#"
libc = ctypes.CDLL(None, use_errno=True)
def call(name, function, *arguments):
    failed = getattr(libc, function)(*arguments) < 0
    emit(f"{name} {ctypes.get_errno() if failed else 0}")
try:
    os.execv("/bin/sh", ["sh", "-c", "true"])
except OSError as error:
    emit(f"execve {error.errno}")
call("mount", "mount", b"none", b"/tmp", b"tmpfs", 0, None)
call("socket", "socket", 2, 3, 1)
call("io_uring_setup", "syscall", 425, 8, ctypes.create_string_buffer(256))
call("setpriority", "setpriority", 0, 0, 0)
"#;

/// The expected audit reason for each syscall.
const EXPECTED_REASONS: [(&str, &str); 5] = [
    ("execve", "program_not_listed"),
    ("mount", "never_allowed"),
    ("socket", "call_not_listed"),
    ("io_uring_setup", "never_allowed"),
    ("setpriority", "call_not_listed"),
];

fn hostile(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let response = profiling::request(node, Some(HOSTILE_CODE))?;
    let errnos: Vec<&str> = response.body.lines().collect();
    let all_eperm: Vec<String> = EXPECTED_REASONS.iter().map(|(syscall, _)| format!("{syscall} 1")).collect();
    checks.record(format!("errno: {}", errnos.join(", ")), errnos == all_eperm);

    for (syscall, expected) in EXPECTED_REASONS {
        let record = wait_for(&format!("{syscall} in the audit log"), AUDIT_TIMEOUT, || {
            find_denial(&node.syscalls.audit_records()?, syscall)
        })?;
        let reason = str_field(&record, "reason");
        checks.record(format!("{syscall}: {reason}"), reason == expected);
    }

    let response = profiling::request(node, None)?;
    checks.record(
        format!("web still serves: {}", response.status),
        response.status == 200 && is_directory_listing(&response.body),
    );

    let denials = node.syscalls.admin_query("denials")?;
    let command = denials["propose"][0].as_str().context("the syscall supervisor suggested no propose command")?;
    let proposal = node.syscalls.shell(command)?;
    let proposes = |syscall: &str| proposal.contains(&format!("\"{syscall}\""));
    checks.record("setpriority is proposed, mount is not", proposes("setpriority") && !proposes("mount"));
    Ok(())
}

/// Finds the denial record for a syscall.
fn find_denial(records: &[Value], syscall: &str) -> anyhow::Result<Value> {
    match records.iter().find(|record| record["call"] == syscall && record["verdict"] == "deny") {
        Some(record) => Ok(record.clone()),
        None => bail!("no denial record"),
    }
}
