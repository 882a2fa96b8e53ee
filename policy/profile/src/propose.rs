//! Generates a profile from the syscalls recorded in an audit log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nova_audit::{Interpreter, SyscallEvent, SyscallKind, SyscallReason, SyscallRecord};
use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};
use nova_proto::syscalls::{MAX_PATHS, never};

use super::arch::Arch;
use super::change::is_writable;
use super::decide::EXEC_SYSCALLS;
use super::error::ProfileError;
use super::seccomp::{Condition, Operator, SYSCALL_ARG_COUNT, Seccomp};
use super::tables::{BASELINE_SYSCALLS, LIBRARY_DIRS, significant_args};
use super::{NovaExtension, Profile, Program, VERSION, check};

/// Selects the audit records to build a profile from.
#[derive(Debug, Clone)]
pub struct ProposalOptions {
    /// Defaults to the tenant of `from`, or else the only tenant with this workload in the log.
    pub tenant: Option<TenantId>,
    /// Workload whose records are used.
    pub workload: WorkloadId,
    /// Defaults to the workload's only image in the log.
    pub image: Option<ImageDigest>,
    /// An existing profile to extend.
    pub from: Option<Profile>,
}

/// A generated profile that needs human review.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// A profile that allows the recorded behaviour.
    pub profile: Profile,
    /// Human-readable descriptions of events that no profile can allow, and of gaps in the log.
    pub skipped: BTreeSet<String>,
    /// Effects of the profile that the recording does not show.
    pub warnings: Vec<String>,
}

/// Proposes a profile that allows the workload's recorded and denied syscalls in `log`.
///
/// Records of other kinds, and those of an [outage](SyscallReason::is_outage), are ignored.
///
/// # Errors
/// Fails if the log has no syscalls for the workload, or has them for more than one tenant or image.
pub fn propose(log: &str, options: ProposalOptions) -> Result<Proposal, ProfileError> {
    let ProposalOptions { tenant, workload, image, from } = options;
    let records = log.lines().filter_map(|line| serde_json::from_str::<SyscallRecord>(line).ok());
    let mut records: Vec<_> = records.filter(|record| is_relevant(record, &workload)).collect();

    let tenant = tenant.or_else(|| from.as_ref().map(|from| from.tenant.clone()));
    records.retain(|record| tenant.as_ref().is_none_or(|tenant| record.tenant == tenant.as_str()));
    check_single_tenant(&records, &workload)?;

    let image = match image {
        Some(image) => image,
        None => single_image(&records, &workload)?,
    };

    // In recording mode, an endpoint does not have to declare its image.
    records.retain(|record| record.image.is_empty() || record.image == image.as_str());
    let (gaps, records): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|record| record.event.kind == SyscallKind::Dropped);
    let Some(first) = records.first() else {
        let remedy = "record it first, or correct --tenant, --workload and --image";
        let message = format!("the log has no syscalls of {workload} with image {image}: {remedy}");
        return Err(ProfileError::Mismatch(message));
    };

    // An empty `execute` means unrestricted. That is preserved only for a profile that already lists programs.
    let is_unlimited = from.as_ref().is_some_and(|from| from.nova.execute.is_empty() && !from.nova.programs.is_empty());
    let mut profile = match from {
        Some(from) if from.workload == workload && from.tenant.as_str() == first.tenant => {
            let serial = from.serial.saturating_add(1);
            with_baseline(Profile { image, serial, ..from })
        }
        Some(from) => {
            let message = format!("the base profile is for workload {} of tenant {}", from.workload, from.tenant);
            return Err(ProfileError::Mismatch(format!("{message}: change --from, --tenant or --workload")));
        }
        None => {
            let tenant =
                TenantId::new(first.tenant.as_str()).map_err(|error| ProfileError::Structure(error.to_string()))?;
            let seccomp = Seccomp::empty(Vec::new());
            let nova = NovaExtension::default();
            with_baseline(Profile { version: VERSION, tenant, workload, image, serial: 1, seccomp, nova })
        }
    };

    let mut skipped = BTreeSet::from_iter(dropped_records_warning(&gaps));
    skipped.extend(records.iter().filter_map(|record| allow_record(&mut profile, &record.event).err()));

    if is_unlimited {
        profile.nova.execute.clear();
    }

    collapse_into_dirs(&mut profile.nova);
    check::check(&profile)?;
    let warnings = profile.nova.execute.iter().filter_map(|path| directory_warning(&profile.nova, path)).collect();
    Ok(Proposal { profile, skipped, warnings })
}

fn is_relevant(record: &SyscallRecord, workload: &WorkloadId) -> bool {
    matches!(record.event.kind.known(), Some(SyscallKind::Syscall | SyscallKind::Dropped))
        && record.workload == workload.as_str()
        && !record.event.reason.known().is_some_and(SyscallReason::is_outage)
}

/// Describes the side effects of an entry of `execute` that is known to be a directory.
fn directory_warning(nova: &NovaExtension, path: &str) -> Option<String> {
    if LIBRARY_DIRS.contains(&path) {
        return Some(format!("Landlock allows every program in {path}.\nRecord again and propose without --from."));
    }

    let contains = |program: &Program| program.path != path && Path::new(&program.path).starts_with(path);
    if !nova.programs.iter().any(contains) {
        return None;
    }

    Some(format!(
        "Landlock allows every program in {path}.\nRenaming or linking a file into it from elsewhere fails with EXDEV.\n\
         Create such files inside it, or add their source directory to nova.execute."
    ))
}

fn check_single_tenant(records: &[SyscallRecord], workload: &WorkloadId) -> Result<(), ProfileError> {
    let tenants = Vec::from_iter(records.iter().map(|record| record.tenant.as_str()).collect::<BTreeSet<_>>());
    if tenants.len() > 1 {
        let message = format!("the log has syscalls of {workload} in more than one tenant: {}", tenants.join(", "));
        return Err(ProfileError::Mismatch(format!("{message}: choose one with --tenant")));
    }
    Ok(())
}

/// Reports dropped records. An incomplete recording would otherwise look complete and yield a profile that denies the
/// missing syscalls.
fn dropped_records_warning(gaps: &[SyscallRecord]) -> Option<String> {
    let count = gaps.iter().map(|gap| gap.count).fold(0, u64::saturating_add);
    let remedy = "raise [audit] bytes_per_hour in the syscall supervisor's configuration and record again";
    (count > 0).then(|| format!("{count} events dropped from the log: {remedy}"))
}

fn single_image(records: &[SyscallRecord], workload: &WorkloadId) -> Result<ImageDigest, ProfileError> {
    let images: BTreeSet<&str> =
        records.iter().map(|record| record.image.as_str()).filter(|image| !image.is_empty()).collect();
    let mut images = images.into_iter();
    match (images.next(), images.next()) {
        (Some(image), None) => ImageDigest::new(image).map_err(|error| ProfileError::Structure(error.to_string())),
        (None, _) => {
            let remedy = "record it first, correct --tenant or --workload, or specify the image with --image";
            Err(ProfileError::Mismatch(format!("the log has no syscalls of {workload} with an image: {remedy}")))
        }
        (Some(first), Some(second)) => {
            let message = format!("the log has syscalls of {workload} from more than one image: {first}, {second}");
            Err(ProfileError::Mismatch(format!("{message}: choose one with --image")))
        }
    }
}

/// Adds the baseline syscalls to a new or imported profile. A profile that already lists programs or paths is not
/// widened.
fn with_baseline(mut profile: Profile) -> Profile {
    if profile.nova != NovaExtension::default() {
        return profile;
    }
    for name in BASELINE_SYSCALLS {
        profile.seccomp.add(name, Vec::new());
    }
    profile
}

/// Extends the profile to allow the recorded syscall, or returns the reason that it cannot.
fn allow_record(profile: &mut Profile, record: &SyscallEvent) -> Result<(), String> {
    let number = record.number.unwrap_or_default();
    let Some((arch, name)) = known_name(&record.arch, number) else {
        return Err(format!("unknown syscall {number} on {}", record.arch));
    };

    let registers = record.registers;
    if never::denial_errno(arch.audit_arch(), number, &registers.unwrap_or_default()).is_some() {
        return Err(format!("{name}, which is always denied"));
    }
    if !profile.seccomp.architectures.contains(&arch) {
        profile.seccomp.architectures.push(arch);
    }

    if EXEC_SYSCALLS.contains(&name) {
        check_paths_unescaped(record)?;
        add_programs(&mut profile.nova, record)?;
    }

    if registers.is_none() && !significant_args(name).is_empty() {
        return Err(format!("{name}, whose arguments are not in the log"));
    }

    for registers in equivalent_args(name, registers.unwrap_or_default()) {
        if !profile.seccomp.allows(arch, number, &registers) {
            profile.seccomp.add(name, significant_conditions(name, &registers));
        }
    }

    Ok(())
}

/// Returns equivalent argument lists: TCP and UDP sockets can be requested by protocol number or with the default, 0.
fn equivalent_args(name: &str, registers: [u64; SYSCALL_ARG_COUNT]) -> Vec<[u64; SYSCALL_ARG_COUNT]> {
    let [family, kind, protocol, ..] = registers;
    let default = match (name, family, kind & 0xf, protocol) {
        // AF_INET or AF_INET6, with SOCK_STREAM and TCP or with SOCK_DGRAM and UDP.
        ("socket", 2 | 10, 1, 0 | 6) => 6,
        ("socket", 2 | 10, 2, 0 | 17) => 17,
        _ => return vec![registers],
    };
    [0, default].map(|protocol| [family, kind, protocol, 0, 0, 0]).to_vec()
}

fn known_name(arch_name: &str, number: u32) -> Option<(Arch, &'static str)> {
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == arch_name)?;
    Some((arch, arch.known_name(number)?))
}

/// Rejects escaped paths. The log escapes characters that profiles forbid, so such a path does not name the real file.
fn check_paths_unescaped(record: &SyscallEvent) -> Result<(), String> {
    let interpreters = record.interpreters.iter().map(|interpreter| interpreter.path.as_str());
    let mut paths = interpreters.chain([record.program(), &record.loader]);
    let escaped = paths.find(|path| path.contains('\\'));
    escaped.map_or(Ok(()), |path| Err(format!("exec of {path}: rename the file using only printable characters")))
}

fn add_programs(nova: &mut NovaExtension, record: &SyscallEvent) -> Result<(), String> {
    let mut programs = vec![Program { path: record.program().to_owned(), sha256: record.sha256.clone() }];
    for Interpreter { path, sha256 } in &record.interpreters {
        programs.push(Program { path: path.clone(), sha256: sha256.clone() });
    }

    if programs.iter().any(|program| program.path.is_empty()) {
        return Err("exec without a backing file: in memory, deleted or not found".to_owned());
    }
    if let Some(unreadable) = programs.iter().find(|program| program.sha256.is_empty()) {
        return Err(format!("exec of {}, which could not be read", unreadable.path));
    }

    for program in programs {
        allow_execute(&mut nova.execute, &program.path);
        if !nova.programs.contains(&program) {
            nova.programs.push(program);
        }
    }

    // The kernel also executes the loader, but its content is not checked.
    if !record.loader.is_empty() {
        allow_execute(&mut nova.execute, &record.loader);
    }

    Ok(())
}

fn allow_execute(execute: &mut Vec<String>, path: &str) {
    let allowed = execute_path(path);
    if !execute.iter().any(|path| Path::new(allowed).starts_with(path)) {
        execute.push(allowed.to_owned());
    }
}

/// Returns the path to make executable for `program`.
///
/// In a writable location this is the parent directory, because a file that the app creates does not exist yet when the
/// Landlock ruleset is built.
fn execute_path(program: &str) -> &str {
    let dir = program.rsplit_once('/').map(|(dir, _)| dir);
    dir.filter(|dir| is_writable(dir)).unwrap_or(program)
}

/// Replaces program paths with their directories, fullest first, until the list fits the guest's limit. The node still
/// checks each program.
fn collapse_into_dirs(nova: &mut NovaExtension) {
    let mut directories: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for Program { path, .. } in nova.programs.iter().filter(|program| nova.execute.contains(&program.path)) {
        if let Some((directory, _)) = path.rsplit_once('/').filter(|(directory, _)| !directory.is_empty()) {
            directories.entry(directory).or_default().insert(path);
        }
    }

    let mut directories = Vec::from_iter(directories);
    directories.sort_by_key(|(_, programs)| programs.len());

    while nova.execute.len() > MAX_PATHS
        && let Some((directory, programs)) = directories.pop()
    {
        nova.execute.retain(|path| !programs.contains(path.as_str()));
        nova.execute.push(directory.to_owned());
    }
}

/// Returns conditions that pin the syscall's significant arguments to their recorded values.
fn significant_conditions(name: &str, registers: &[u64; SYSCALL_ARG_COUNT]) -> Vec<Condition> {
    let pin = |&(index, mask): &(u8, u64)| {
        let register = registers.get(usize::from(index)).copied().unwrap_or_default();
        match mask {
            u64::MAX => Condition { index, value: register, value_two: 0, op: Operator::Equal },
            mask => Condition { index, value: mask, value_two: register & mask, op: Operator::MaskedEqual },
        }
    };
    significant_args(name).iter().map(pin).collect()
}
