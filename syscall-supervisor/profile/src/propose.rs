//! From what an app was seen to do to a profile that allows it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};
use nova_proto::syscalls::{PATHS_MAX, never};
use serde::Deserialize;

use super::arch::Arch;
use super::change::is_writable;
use super::decide::STARTS;
use super::error::ProfileError;
use super::seccomp::{Condition, Operator, REGISTERS, Seccomp};
use super::tables::{BASELINE, LIBRARIES, telling};
use super::{Extension, Profile, Program, VERSION, check};

/// A line about calls that had no line of their own.
const GAP: &str = "left_out";

/// Reasons that tell of trouble on the node, and nothing of what an app should be allowed.
pub const OUTAGES: [&str; 2] = ["unanswered", "log_unwritable"];

/// For whom a profile is proposed.
#[derive(Debug, Clone)]
pub struct Subject {
    /// The tenant; `None`: that of `from`, or else the only one that has this workload in the log.
    pub tenant: Option<TenantId>,
    /// The workload.
    pub workload: WorkloadId,
    /// The image; `None`: the one that the log has of it.
    pub image: Option<ImageDigest>,
    /// The profile to add to.
    pub from: Option<Profile>,
}

/// A profile that somebody should look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// It allows what the log shows.
    pub profile: Profile,
    /// What of the log no profile can allow, and what the log does not have, for people.
    pub left_out: BTreeSet<String>,
    /// Effects of the profile that the recording does not show.
    pub warnings: Vec<String>,
}

/// What is read of a line of the audit log.
#[derive(Deserialize)]
struct Line {
    kind: String,
    workload: String,
    tenant: String,
    #[serde(default)]
    image: String,
    #[serde(default)]
    arch: String,
    #[serde(default)]
    number: u32,
    reason: String,
    #[serde(default)]
    count: u64,
    #[serde(default)]
    registers: Vec<u64>,
    #[serde(default)]
    program: String,
    #[serde(default)]
    sha256: String,
    /// Of a script, in the order in which the kernel goes on to them.
    #[serde(default)]
    interpreters: Vec<Program>,
    /// Of the last of them.
    #[serde(default)]
    loader: String,
}

/// Proposes a profile that allows what `log` shows of the workload, refused or recorded. Lines that are not about calls, and
/// [`OUTAGES`], are passed over.
///
/// # Errors
/// When the log has nothing of it, or calls of more than one tenant or image.
pub fn propose(log: &str, subject: Subject) -> Result<Proposal, ProfileError> {
    let Subject { tenant, workload, image, from } = subject;
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    let own = |line: &Line| {
        ["syscall", GAP].contains(&line.kind.as_str())
            && line.workload == workload.as_str()
            && !OUTAGES.contains(&line.reason.as_str())
    };
    let mut lines: Vec<Line> = lines.filter(own).collect();
    let tenant = tenant.or_else(|| from.as_ref().map(|from| from.tenant.clone()));
    lines.retain(|line| tenant.as_ref().is_none_or(|tenant| line.tenant == tenant.as_str()));
    only_tenant(&lines, &workload)?;
    let image = match image {
        Some(image) => image,
        None => only_image(&lines, &workload)?,
    };
    // While a node records, an endpoint need not say its image.
    lines.retain(|line| line.image.is_empty() || line.image == image.as_str());
    let (gaps, lines): (Vec<Line>, Vec<Line>) = lines.into_iter().partition(|line| line.kind == GAP);
    let Some(first) = lines.first() else {
        let remedy = "record it first, or correct --tenant, --workload and --image";
        return Err(ProfileError::Mismatch(format!("the log has no call of {workload} with image {image}: {remedy}")));
    };
    // An empty `execute` is no limit. Only a profile that already lists programs keeps it that way.
    let is_unlimited = from.as_ref().is_some_and(|from| from.nova.execute.is_empty() && !from.nova.programs.is_empty());
    let mut profile = match from {
        Some(from) if from.workload == workload && from.tenant.as_str() == first.tenant => {
            let serial = from.serial.saturating_add(1);
            able_to_run(Profile { image, serial, ..from })
        }
        Some(from) => {
            let problem = format!("the profile to add to is of workload {} of tenant {}", from.workload, from.tenant);
            return Err(ProfileError::Mismatch(format!("{problem}: name another --from, --tenant or --workload")));
        }
        None => {
            let tenant = TenantId::new(first.tenant.as_str()).map_err(|error| ProfileError::Form(error.to_string()))?;
            let (seccomp, nova) = (Seccomp::empty(Vec::new()), Extension::default());
            able_to_run(Profile { version: VERSION, tenant, workload, image, serial: 1, seccomp, nova })
        }
    };
    let mut left_out: BTreeSet<String> = missed(&gaps).into_iter().collect();
    for line in &lines {
        if let Err(why) = add(&mut profile, line) {
            left_out.insert(why);
        }
    }
    if is_unlimited {
        profile.nova.execute.clear();
    }
    name_folders(&mut profile.nova);
    check::check(&profile)?;
    let warnings = profile.nova.execute.iter().filter_map(|path| directory_warning(&profile.nova, path)).collect();
    Ok(Proposal { profile, left_out, warnings })
}

/// Describes the side effects of an entry of `execute` that is known to be a directory.
fn directory_warning(nova: &Extension, path: &str) -> Option<String> {
    if LIBRARIES.contains(&path) {
        return Some(format!("Landlock allows every program in {path}.\nRecord again and propose without --from."));
    }
    let contains = |program: &Program| program.path != path && Path::new(&program.path).starts_with(path);
    nova.programs.iter().any(contains).then(|| {
        format!(
            "Landlock allows every program in {path}.\nRenaming or linking a file into it from elsewhere fails with EXDEV.\n\
             Create such files inside it, or add their source directory to nova.execute."
        )
    })
}

fn only_tenant(lines: &[Line], workload: &WorkloadId) -> Result<(), ProfileError> {
    let tenants = Vec::from_iter(lines.iter().map(|line| line.tenant.as_str()).collect::<BTreeSet<_>>());
    if tenants.len() > 1 {
        let problem = format!("the log has calls of {workload} in more than one tenant: {}", tenants.join(", "));
        return Err(ProfileError::Mismatch(format!("{problem}: choose one with --tenant")));
    }
    Ok(())
}

/// A recording with gaps looks like a whole one, and its profile would refuse what is missing.
fn missed(gaps: &[Line]) -> Option<String> {
    let count = gaps.iter().map(|gap| gap.count).fold(0, u64::saturating_add);
    let remedy = "raise [audit] bytes_per_hour of the syscall supervisor, and record again";
    (count > 0).then(|| format!("{count} events that the log had no room for: {remedy}"))
}

fn only_image(lines: &[Line], workload: &WorkloadId) -> Result<ImageDigest, ProfileError> {
    let images: BTreeSet<&str> =
        lines.iter().map(|line| line.image.as_str()).filter(|image| !image.is_empty()).collect();
    let mut images = images.into_iter();
    match (images.next(), images.next()) {
        (Some(image), None) => ImageDigest::new(image).map_err(|error| ProfileError::Form(error.to_string())),
        (None, _) => {
            let remedy = "record it first, correct --tenant or --workload, or say its image with --image";
            Err(ProfileError::Mismatch(format!("the log has no call of {workload} with an image: {remedy}")))
        }
        (Some(one), Some(other)) => {
            let problem = format!("the log has calls of more than one image of {workload}: {one}, {other}");
            Err(ProfileError::Mismatch(format!("{problem}: choose one with --image")))
        }
    }
}

/// A new or an imported profile starts no program yet, and may lack what each needs. One that has run is left as narrow as it is.
fn able_to_run(mut profile: Profile) -> Profile {
    if profile.nova != Extension::default() {
        return profile;
    }
    for name in BASELINE {
        profile.seccomp.add(name, Vec::new());
    }
    profile
}

/// Allows what a line is about; or says why no profile can.
fn add(profile: &mut Profile, line: &Line) -> Result<(), String> {
    let nameless = || format!("call {} of {}, which has no name", line.number, line.arch);
    let (arch, name) = known_name(line).ok_or_else(nameless)?;
    let registers = <[u64; REGISTERS]>::try_from(line.registers.as_slice()).ok();
    if never::refusal(arch.audit(), line.number, &registers.unwrap_or_default()).is_some() {
        return Err(format!("{name}, which is refused whatever a profile says"));
    }
    if !profile.seccomp.architectures.contains(&arch) {
        profile.seccomp.architectures.push(arch);
    }
    if STARTS.contains(&name) {
        has_plain_names(line)?;
        add_programs(&mut profile.nova, line)?;
    }
    if registers.is_none() && !telling(name).is_empty() {
        return Err(format!("{name}, where the log does not say with which registers"));
    }
    for registers in equivalents(name, registers.unwrap_or_default()) {
        if !profile.seccomp.allows(arch, line.number, &registers) {
            profile.seccomp.add(name, conditions(name, &registers));
        }
    }
    Ok(())
}

/// Returns the ways to write the same call: TCP and UDP sockets are requested by protocol number or as the default, 0.
fn equivalents(name: &str, registers: [u64; REGISTERS]) -> Vec<[u64; REGISTERS]> {
    let [family, kind, protocol, ..] = registers;
    let default = match (name, family, kind & 0xf, protocol) {
        // AF_INET or AF_INET6, with SOCK_STREAM and TCP or with SOCK_DGRAM and UDP.
        ("socket", 2 | 10, 1, 0 | 6) => 6,
        ("socket", 2 | 10, 2, 0 | 17) => 17,
        _ => return vec![registers],
    };
    [0, default].map(|protocol| [family, kind, protocol, 0, 0, 0]).to_vec()
}

fn known_name(line: &Line) -> Option<(Arch, &'static str)> {
    let arch = Arch::ALL.into_iter().find(|arch| arch.as_str() == line.arch)?;
    Some((arch, arch.known_name(line.number)?))
}

/// The log escapes letters that no profile takes: what it has then is the path of no file.
fn has_plain_names(line: &Line) -> Result<(), String> {
    let mut paths = line.interpreters.iter().map(|program| &program.path).chain([&line.program, &line.loader]);
    let escaped = paths.find(|path| path.contains('\\'));
    escaped.map_or(Ok(()), |path| Err(format!("a start of {path}: give the file a name of plain letters")))
}

fn add_programs(nova: &mut Extension, line: &Line) -> Result<(), String> {
    let first = Program { path: line.program.clone(), sha256: line.sha256.clone() };
    let all: Vec<Program> = std::iter::once(first).chain(line.interpreters.iter().cloned()).collect();
    if all.iter().any(|program| program.path.is_empty()) {
        return Err("a start of what is no file: in memory, deleted or not found".to_owned());
    }
    if let Some(lost) = all.iter().find(|program| program.sha256.is_empty()) {
        return Err(format!("a start of {}, which could not be read", lost.path));
    }
    for program in all {
        let_execute(&mut nova.execute, &program.path);
        if !nova.programs.contains(&program) {
            nova.programs.push(program);
        }
    }
    // The kernel executes the loader as well; nobody judges its content.
    if !line.loader.is_empty() {
        let_execute(&mut nova.execute, &line.loader);
    }
    Ok(())
}

fn let_execute(execute: &mut Vec<String>, path: &str) {
    let place = place(path);
    if !execute.iter().any(|path| Path::new(place).starts_with(path)) {
        execute.push(place.to_owned());
    }
}

/// Where a program must be executable. What an app writes itself is not there yet when Landlock looks for it: its folder is.
fn place(program: &str) -> &str {
    let folder = program.rsplit_once('/').map(|(folder, _)| folder);
    folder.filter(|folder| is_writable(folder)).unwrap_or(program)
}

/// Replaces programs with their directory, the fullest one first, until a guest accepts the number of paths. The node still checks each
/// program.
fn name_folders(nova: &mut Extension) {
    let mut directories: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for Program { path, .. } in nova.programs.iter().filter(|program| nova.execute.contains(&program.path)) {
        if let Some((directory, _)) = path.rsplit_once('/').filter(|(directory, _)| !directory.is_empty()) {
            directories.entry(directory).or_default().insert(path);
        }
    }
    let mut directories = Vec::from_iter(directories);
    directories.sort_by_key(|(_, programs)| programs.len());
    while nova.execute.len() > PATHS_MAX
        && let Some((directory, programs)) = directories.pop()
    {
        nova.execute.retain(|path| !programs.contains(path.as_str()));
        nova.execute.push(directory.to_owned());
    }
}

/// The call as it was made, as far as its registers say what it is about.
fn conditions(name: &str, registers: &[u64; REGISTERS]) -> Vec<Condition> {
    telling(name)
        .iter()
        .map(|(index, mask)| {
            let register = registers.get(usize::from(*index)).copied().unwrap_or_default();
            let index = *index;
            match *mask {
                u64::MAX => Condition { index, value: register, value_two: 0, op: Operator::Equal },
                mask => Condition { index, value: mask, value_two: register & mask, op: Operator::MaskedEqual },
            }
        })
        .collect()
}
