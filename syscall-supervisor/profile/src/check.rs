//! What a profile must have beside its form. All mistakes at once.

use std::collections::BTreeSet;

use nova_daemon::report::Mistake;
use nova_proto::ids::is_sha256;
use nova_proto::syscalls::{Answer, FILTER_MAX, HEAD_LEN, MESSAGE_MAX, PATHS_MAX, TEXT_MAX};

use super::arch::{Arch, is_call};
use super::decide::STARTS;
use super::error::ProfileError;
use super::letters::is_plain;
use super::seccomp::{REGISTERS, Rule, Seccomp};
use super::{Extension, Profile, VERSION, filter};

/// Most programs: each start is compared with all of them.
const MAX_PROGRAMS: usize = 4096;
/// Most mistakes that are told.
const MAX_MISTAKES: usize = 50;

pub(super) fn check(profile: &Profile) -> Result<(), ProfileError> {
    let mut mistakes = Vec::new();
    if profile.version != VERSION {
        let problem = format!("version {} is not one that this build knows", profile.version);
        mistakes.push(Mistake::new("version", problem, format!("write {VERSION}, or use a newer nova")));
    }
    calls(&profile.seccomp, &mut mistakes);
    programs(&profile.nova, &mut mistakes);
    if !is_for_one_message(profile) {
        let problem = "the paths are longer in all than what a guest reads";
        mistakes.push(Mistake::new("nova.execute", problem, "name folders instead of the files in them"));
    }
    let starts =
        profile.seccomp.syscalls.iter().flat_map(|rule| &rule.names).any(|name| STARTS.contains(&name.as_str()));
    if !profile.nova.programs.is_empty() && !starts {
        let problem = "programs are listed, but the call that starts them is not";
        mistakes.push(Mistake::new(
            "seccomp.syscalls",
            problem,
            "add execve to the names of a rule, or remove the programs",
        ));
    }
    mistakes.truncate(MAX_MISTAKES);
    if mistakes.is_empty() { Ok(()) } else { Err(ProfileError::Mistakes(mistakes)) }
}

/// Whether a guest reads what a node answers when a program starts.
fn is_for_one_message(profile: &Profile) -> bool {
    let answer = |arch: Arch| Answer::Plan { id: 0, plan: profile.plan(arch) }.encode();
    Arch::ALL.into_iter().all(|arch| answer(arch).len() <= HEAD_LEN + MESSAGE_MAX)
}

fn calls(seccomp: &Seccomp, mistakes: &mut Vec<Mistake>) {
    if seccomp.architectures.is_empty() {
        let remedy = "write [\"SCMP_ARCH_X86_64\"], [\"SCMP_ARCH_AARCH64\"] or both";
        mistakes.push(Mistake::new("seccomp.architectures", "no guest has this profile's architecture", remedy));
    }
    for rule in &seccomp.syscalls {
        for name in rule.names.iter().filter(|name| !is_call(name)) {
            let problem = format!("no call is named {:?}", name.chars().take(64).collect::<String>());
            mistakes.push(Mistake::new("seccomp.syscalls.names", problem, "correct it, or use a newer nova"));
        }
        conditions(rule, mistakes);
    }
    let length = filter::longest(seccomp);
    if length > FILTER_MAX {
        let problem = format!("the kernel takes no filter of {length} instructions, only of {FILTER_MAX}");
        mistakes.push(Mistake::new("seccomp.syscalls.args", problem, "allow some calls without conditions"));
    }
}

fn conditions(rule: &Rule, mistakes: &mut Vec<Mistake>) {
    let mut seen = BTreeSet::new();
    for index in rule.args.iter().map(|condition| condition.index) {
        if usize::from(index) >= REGISTERS {
            let problem = format!("no call has a register {index}");
            mistakes.push(Mistake::new("seccomp.syscalls.args.index", problem, "write 0 to 5"));
        }
        if !seen.insert(index) {
            // Container runtimes take such conditions as alternatives, although those of a rule hold together otherwise.
            let problem = format!("register {index} has two conditions in one rule");
            mistakes.push(Mistake::new("seccomp.syscalls.args", problem, "write two rules, each with one of them"));
        }
    }
}

fn programs(nova: &Extension, mistakes: &mut Vec<Mistake>) {
    if nova.programs.len() > MAX_PROGRAMS {
        let problem = format!("{} programs are more than {MAX_PROGRAMS}", nova.programs.len());
        mistakes.push(Mistake::new("nova.programs", problem, "list those that the app starts"));
    }
    for program in &nova.programs {
        path("nova.programs.path", &program.path, mistakes);
        if !is_sha256(&program.sha256) {
            let problem = format!("the hash of {:?} is not 64 of 0-9 and a-f", program.path);
            mistakes.push(Mistake::new("nova.programs.sha256", problem, "write what sha256sum prints"));
        }
    }
    if nova.execute.len() > PATHS_MAX {
        let problem = format!("{} paths are more than {PATHS_MAX}", nova.execute.len());
        mistakes.push(Mistake::new("nova.execute", problem, "name the folders that the programs are in"));
    }
    for text in &nova.execute {
        path("nova.execute", text, mistakes);
    }
}

fn path(key: &'static str, text: &str, mistakes: &mut Vec<Mistake>) {
    let mut parts = text.strip_prefix('/').unwrap_or_default().split('/');
    let is_whole = text == "/" || parts.all(|part| !["", ".", ".."].contains(&part));
    if !is_whole || text.len() > TEXT_MAX || !text.chars().all(is_plain) {
        let problem = format!("{:?} is not the path of a file", text.chars().take(64).collect::<String>());
        let remedy = "write it from / on, without links, '.', '..', unseen letters and what changes how a terminal \
                      shows it, up to 4096 bytes";
        mistakes.push(Mistake::new(key, problem, remedy));
    }
}
