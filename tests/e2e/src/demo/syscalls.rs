//! Rows of an app whose syscalls the node decides: from its recording to what becomes of hostile code in it.

use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::Value;

use super::calls::text;
use super::{Findings, Notes, Row};
use crate::lab::files::WEB;
use crate::lab::node::Node;
use crate::lab::stage::GuestKind;
use crate::lab::{recorded, wait_for};

/// For a line to appear in the audit log.
const AUDIT: Duration = Duration::from_secs(60);

pub(super) const PROFILE: Row = Row {
    id: 17,
    what: "web, the HTTP server of Python: started without a profile, then recorded; its profile proposed, approved, signed",
    expected: "refused with what to do; then it serves, and after its next start it serves under the profile",
    play: profile,
};

/// Asks for an executable memfd (`MFD_EXEC`). The node is recording, so only the guest kernel can refuse.
const EXEC_MEMFD: &str = r#"
try:
    os.memfd_create("program", 0x10)
except OSError as error:
    say(error.strerror)
"#;

fn profile(node: &mut Node, found: &mut Findings, _: &mut Notes) -> anyhow::Result<()> {
    let refusal = recorded::place(node)?;
    found.see(format!("without a profile: {refusal:.40}..."), refusal.contains("nova-policy profile propose"));
    recorded::record(node)?;
    let answers = (recorded::ask(node, None)?, recorded::ask(node, Some("say('hello')"))?);
    found.see(
        format!("recorded: {} and {}", answers.0.status, answers.1.body),
        is_list(&answers.0.body) && answers.1.body == "hello",
    );
    // Process guests share `vm.memfd_noexec` with the host.
    if node.kind == GuestKind::Microvm {
        let answer = recorded::ask(node, Some(EXEC_MEMFD))?;
        found.see(format!("a program in memory: {}", answer.body), answer.body == "Permission denied");
    }
    recorded::enforce(node)?;
    let rows = node.syscalls.ask("profiles")?;
    let row = rows.as_array().and_then(|rows| rows.iter().find(|row| row["workload"] == WEB.id));
    let profile = &row.context("the syscall supervisor does not know web")?["profile"];
    found.see(format!("under a profile approved by {}", profile["approvals"]), profile["sha256"].is_string());
    let answer = recorded::ask(node, None)?;
    found.see(format!("it serves: {}", answer.status), answer.status == 200 && is_list(&answer.body));
    Ok(())
}

fn is_list(body: &str) -> bool {
    body.contains("Directory listing")
}

pub(super) const HOSTILE: Row = Row {
    id: 18,
    what: "hostile code in web: starts a shell, mounts, opens a raw socket, sets up io_uring, makes a call that web never made",
    expected: "EPERM each time while web serves; the node's log says why; one command proposes what was refused",
    play: hostile,
};

/// Each line of its answer is a call and the number of its error.
const CODE: &str = r#"
libc = ctypes.CDLL(None, use_errno=True)
def call(name, function, *arguments):
    failed = getattr(libc, function)(*arguments) < 0
    say(f"{name} {ctypes.get_errno() if failed else 0}")
try:
    os.execv("/bin/sh", ["sh", "-c", "true"])
except OSError as error:
    say(f"execve {error.errno}")
call("mount", "mount", b"none", b"/tmp", b"tmpfs", 0, None)
call("socket", "socket", 2, 3, 1)
call("io_uring_setup", "syscall", 425, 8, ctypes.create_string_buffer(256))
call("setpriority", "setpriority", 0, 0, 0)
"#;

/// The reason that the log must give for each call.
const REASONS: [(&str, &str); 5] = [
    ("execve", "program_not_listed"),
    ("mount", "never_allowed"),
    ("socket", "call_not_listed"),
    ("io_uring_setup", "never_allowed"),
    ("setpriority", "call_not_listed"),
];

fn hostile(node: &mut Node, found: &mut Findings, _: &mut Notes) -> anyhow::Result<()> {
    let answer = recorded::ask(node, Some(CODE))?;
    let got: Vec<&str> = answer.body.lines().collect();
    let refused: Vec<String> = REASONS.iter().map(|(call, _)| format!("{call} 1")).collect();
    found.see(format!("errors: {}", got.join(", ")), got == refused);
    for (call, expected) in REASONS {
        let line = wait_for(&format!("{call} in the log"), AUDIT, || denial(&node.syscalls.audit()?, call))?;
        let reason = text(&line, "reason");
        found.see(format!("{call}: {reason}"), reason == expected);
    }
    let answer = recorded::ask(node, None)?;
    found.see(format!("web still serves: {}", answer.status), answer.status == 200 && is_list(&answer.body));
    let denials = node.syscalls.ask("denials")?;
    let command = denials["propose"][0].as_str().context("the syscall supervisor names no command")?;
    let proposal = node.syscalls.shell(command)?;
    let proposes = |call: &str| proposal.contains(&format!("\"{call}\""));
    found.see("setpriority is proposed, mount is not", proposes("setpriority") && !proposes("mount"));
    Ok(())
}

/// The line of a call that failed.
fn denial(lines: &[Value], call: &str) -> anyhow::Result<Value> {
    match lines.iter().find(|line| line["call"] == call && line["verdict"] == "deny") {
        Some(line) => Ok(line.clone()),
        None => bail!("not yet"),
    }
}
