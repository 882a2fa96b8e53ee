//! Messages that recommend starting or removing a workload.
//!
//! A start repeats the workload's task, and a removal deletes its results, so each message says so.

use nova_local_api::Workload;

/// Explains that a command needs `workload` to be running.
pub fn not_running(workload: &Workload) -> String {
    let name = &workload.name;
    format!("{name} is not running, but `nova logs` and `nova cp` still work\n  {}", start(workload))
}

/// Explains that a new workload cannot have the name of `existing`.
pub fn name_in_use(existing: &Workload, is_active: bool) -> String {
    let name = &existing.name;
    let resume = if is_active { format!("`nova attach {name}` connects to it") } else { start(existing) };
    let force = if is_active { "-f " } else { "" };

    format!(
        "{name} already exists: choose another name\n  {resume}\n  `nova rm {force}{name}` deletes it and its files"
    )
}

/// Returns the remedy for a resource that the workload `name` holds.
pub fn remove_first(name: &str) -> String {
    format!("first delete that workload and its files with `nova rm {name}`")
}

fn start(workload: &Workload) -> String {
    let flags = if workload.guest.stdin { "-ai " } else { "" };
    format!("`nova start {flags}{}` runs its command again", workload.name)
}
