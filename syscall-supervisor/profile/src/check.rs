//! What a profile must have beside its form. All mistakes at once.

use std::collections::BTreeSet;

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::is_sha256;
use nova_proto::syscalls::{SyscallResponse, MAX_FILTER_INSTRUCTIONS, HEADER_LEN, MAX_MESSAGE_LEN, MAX_PATHS, MAX_TEXT_LEN};

use super::arch::{Arch, is_syscall};
use super::decide::EXEC_SYSCALLS;
use super::error::ProfileError;
use super::letters::is_printable_char;
use super::seccomp::{SYSCALL_ARG_COUNT, Rule, Seccomp};
use super::{NovaExtension, Profile, VERSION, filter};

/// Most programs: each start is compared with all of them.
const MAX_PROGRAMS: usize = 4096;
/// Most mistakes that are told.
const MAX_DIAGNOSTICS: usize = 50;

pub(super) fn check(profile: &Profile) -> Result<(), ProfileError> {
    let mut diagnostics = Vec::new();
    if profile.version != VERSION {
        let message = format!("version {} is not one that this build knows", profile.version);
        diagnostics.push(InvalidFieldError::new("version", message, format!("write {VERSION}, or use a newer nova")));
    }
    check_syscalls(&profile.seccomp, &mut diagnostics);
    check_programs(&profile.nova, &mut diagnostics);
    if !fits_in_one_message(profile) {
        let message = "the paths are longer in all than what a guest reads";
        diagnostics.push(InvalidFieldError::new("nova.execute", message, "name folders instead of the files in them"));
    }
    let allows_exec =
        profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names).any(|name| EXEC_SYSCALLS.contains(&name.as_str()));
    if !profile.nova.programs.is_empty() && !allows_exec {
        let message = "programs are listed, but the call that starts them is not";
        diagnostics.push(InvalidFieldError::new(
            "seccomp.syscalls",
            message,
            "add execve to the names of a rule, or remove the programs",
        ));
    }
    diagnostics.truncate(MAX_DIAGNOSTICS);
    if diagnostics.is_empty() { Ok(()) } else { Err(ProfileError::Diagnostics(diagnostics)) }
}

/// Whether a guest reads what a node answers when a program starts.
fn fits_in_one_message(profile: &Profile) -> bool {
    let response = |arch: Arch| SyscallResponse::Plan { id: 0, plan: profile.plan(arch) }.encode();
    Arch::ALL.into_iter().all(|arch| response(arch).len() <= HEADER_LEN + MAX_MESSAGE_LEN)
}

fn check_syscalls(seccomp: &Seccomp, diagnostics: &mut Vec<InvalidFieldError>) {
    if seccomp.architectures.is_empty() {
        let remedy = "write [\"SCMP_ARCH_X86_64\"], [\"SCMP_ARCH_AARCH64\"] or both";
        diagnostics.push(InvalidFieldError::new("seccomp.architectures", "no guest has this profile's architecture", remedy));
    }
    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !is_syscall(name)) {
            let message = format!("no call is named {:?}", name.chars().take(64).collect::<String>());
            diagnostics.push(InvalidFieldError::new("seccomp.syscalls.names", message, "correct it, or use a newer nova"));
        }
        check_conditions(rule, diagnostics);
    }
    let length = filter::max_filter_len(seccomp);
    if length > MAX_FILTER_INSTRUCTIONS {
        let message = format!("the kernel takes no filter of {length} instructions, only of {MAX_FILTER_INSTRUCTIONS}");
        diagnostics.push(InvalidFieldError::new("seccomp.syscalls.args", message, "allow some calls without conditions"));
    }
}

fn check_conditions(rule: &Rule, diagnostics: &mut Vec<InvalidFieldError>) {
    let mut seen = BTreeSet::new();
    for index in rule.args.iter().map(|condition| condition.index) {
        if usize::from(index) >= SYSCALL_ARG_COUNT {
            let message = format!("no call has a register {index}");
            diagnostics.push(InvalidFieldError::new("seccomp.syscalls.args.index", message, "write 0 to 5"));
        }
        if !seen.insert(index) {
            // Container runtimes take such conditions as alternatives, although those of a rule hold together otherwise.
            let message = format!("register {index} has two conditions in one rule");
            diagnostics.push(InvalidFieldError::new("seccomp.syscalls.args", message, "write two rules, each with one of them"));
        }
    }
}

fn check_programs(nova: &NovaExtension, diagnostics: &mut Vec<InvalidFieldError>) {
    if nova.programs.len() > MAX_PROGRAMS {
        let message = format!("{} programs are more than {MAX_PROGRAMS}", nova.programs.len());
        diagnostics.push(InvalidFieldError::new("nova.programs", message, "list those that the app starts"));
    }
    for program in &nova.programs {
        check_path("nova.programs.path", &program.path, diagnostics);
        if !is_sha256(&program.sha256) {
            let message = format!("the hash of {:?} is not 64 of 0-9 and a-f", program.path);
            diagnostics.push(InvalidFieldError::new("nova.programs.sha256", message, "write what sha256sum prints"));
        }
    }
    if nova.execute.len() > MAX_PATHS {
        let message = format!("{} paths are more than {MAX_PATHS}", nova.execute.len());
        diagnostics.push(InvalidFieldError::new("nova.execute", message, "name the folders that the programs are in"));
    }
    for text in &nova.execute {
        check_path("nova.execute", text, diagnostics);
    }
}

fn check_path(key: &'static str, text: &str, diagnostics: &mut Vec<InvalidFieldError>) {
    let mut parts = text.strip_prefix('/').unwrap_or_default().split('/');
    let is_normalized = text == "/" || parts.all(|part| !["", ".", ".."].contains(&part));
    if !is_normalized || text.len() > MAX_TEXT_LEN || !text.chars().all(is_printable_char) {
        let message = format!("{:?} is not the path of a file", text.chars().take(64).collect::<String>());
        let remedy = "write it from / on, without links, '.', '..', unseen letters and what changes how a terminal \
                      shows it, up to 4096 bytes";
        diagnostics.push(InvalidFieldError::new(key, message, remedy));
    }
}
