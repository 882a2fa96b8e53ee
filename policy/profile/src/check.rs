//! Semantic validation of profiles. All diagnostics are reported together.

use std::collections::BTreeSet;

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::is_sha256;
use nova_proto::syscalls::{
    HEADER_LEN, MAX_FILTER_INSTRUCTIONS, MAX_MESSAGE_LEN, MAX_PATHS, MAX_TEXT_LEN, SyscallResponse,
};

use super::arch::{Arch, is_syscall};
use super::decide::EXEC_SYSCALLS;
use super::error::ProfileError;
use super::seccomp::{Rule, SYSCALL_ARG_COUNT, Seccomp};
use super::{NovaExtension, Profile, VERSION, filter};
use crate::printable::is_printable_char;

/// Maximum number of programs, since each exec is compared against all of them.
const MAX_PROGRAMS: usize = 4096;
const MAX_DIAGNOSTICS: usize = 50;

#[derive(Default)]
struct Diagnostics(Vec<InvalidFieldError>);

impl Diagnostics {
    fn add(&mut self, key: &'static str, message: impl Into<String>, remedy: impl Into<String>) {
        self.0.push(InvalidFieldError::new(key, message, remedy));
    }
}

pub(super) fn check(profile: &Profile) -> Result<(), ProfileError> {
    let mut diagnostics = Diagnostics::default();
    if profile.version != VERSION {
        let message = format!("unsupported version {}", profile.version);
        diagnostics.add("version", message, format!("use version {VERSION}, or upgrade nova"));
    }

    check_syscalls(&profile.seccomp, &mut diagnostics);
    check_programs(&profile.nova, &mut diagnostics);

    if !fits_in_one_message(profile) {
        let message = "the total length of the paths exceeds the guest's message size limit";
        diagnostics.add("nova.execute", message, "list directories instead of individual files");
    }

    let allows_exec =
        profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names).any(|name| EXEC_SYSCALLS.contains(&name.as_str()));
    if !profile.nova.programs.is_empty() && !allows_exec {
        let message = "programs are listed, but execve is not allowed";
        diagnostics.add("seccomp.syscalls", message, "add execve to the names of a rule, or remove the programs");
    }

    diagnostics.0.truncate(MAX_DIAGNOSTICS);
    if diagnostics.0.is_empty() { Ok(()) } else { Err(ProfileError::Diagnostics(diagnostics.0)) }
}

/// Returns whether the launch plan fits in one message to the guest.
fn fits_in_one_message(profile: &Profile) -> bool {
    let response = |arch: Arch| SyscallResponse::Plan { id: 0, plan: profile.plan(arch) }.encode();
    Arch::ALL.into_iter().all(|arch| response(arch).len() <= HEADER_LEN + MAX_MESSAGE_LEN)
}

fn check_syscalls(seccomp: &Seccomp, diagnostics: &mut Diagnostics) {
    if seccomp.architectures.is_empty() {
        let remedy = "use [\"SCMP_ARCH_X86_64\"], [\"SCMP_ARCH_AARCH64\"] or both";
        diagnostics.add("seccomp.architectures", "no architecture is listed", remedy);
    }

    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !is_syscall(name)) {
            let message = format!("unknown syscall {:?}", name.chars().take(64).collect::<String>());
            diagnostics.add("seccomp.syscalls.names", message, "correct the name, or upgrade nova");
        }
        check_conditions(rule, diagnostics);
    }

    let length = filter::max_filter_len(seccomp);
    if length > MAX_FILTER_INSTRUCTIONS {
        let message =
            format!("the filter has {length} instructions, over the kernel's limit of {MAX_FILTER_INSTRUCTIONS}");
        diagnostics.add("seccomp.syscalls.args", message, "allow some syscalls without conditions");
    }
}

fn check_conditions(rule: &Rule, diagnostics: &mut Diagnostics) {
    let mut seen = BTreeSet::new();
    for index in rule.args.iter().map(|condition| condition.index) {
        if usize::from(index) >= SYSCALL_ARG_COUNT {
            let message = format!("argument index {index} is out of range");
            diagnostics.add("seccomp.syscalls.args.index", message, "use 0 to 5");
        }
        if !seen.insert(index) {
            // Container runtimes OR such conditions, although a rule's conditions are otherwise ANDed.
            let message = format!("argument {index} has two conditions in one rule");
            diagnostics.add("seccomp.syscalls.args", message, "use a separate rule for each condition");
        }
    }
}

fn check_programs(nova: &NovaExtension, diagnostics: &mut Diagnostics) {
    if nova.programs.len() > MAX_PROGRAMS {
        let message = format!("{} programs exceed the limit of {MAX_PROGRAMS}", nova.programs.len());
        diagnostics.add("nova.programs", message, "list only programs that the app executes");
    }

    for program in &nova.programs {
        check_path("nova.programs.path", &program.path, diagnostics);
        if !is_sha256(&program.sha256) {
            let message = format!("the hash of {:?} is not 64 lowercase hex digits", program.path);
            diagnostics.add("nova.programs.sha256", message, "use the output of sha256sum");
        }
    }

    if nova.execute.len() > MAX_PATHS {
        let message = format!("{} paths exceed the limit of {MAX_PATHS}", nova.execute.len());
        diagnostics.add("nova.execute", message, "list the directories that contain the programs");
    }

    for text in &nova.execute {
        check_path("nova.execute", text, diagnostics);
    }
}

fn check_path(key: &'static str, text: &str, diagnostics: &mut Diagnostics) {
    let mut parts = text.strip_prefix('/').unwrap_or_default().split('/');
    let is_normalized = text == "/" || parts.all(|part| !["", ".", ".."].contains(&part));
    if !is_normalized || text.len() > MAX_TEXT_LEN || !text.chars().all(is_printable_char) {
        let message = format!("invalid file path {:?}", text.chars().take(64).collect::<String>());
        let remedy = "use an absolute path of up to 4096 bytes without symlinks, '.', '..', or invisible or terminal \
             control characters";
        diagnostics.add(key, message, remedy);
    }
}
