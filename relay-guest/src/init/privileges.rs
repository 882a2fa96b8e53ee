//! `nova-init exec`: gives up every privilege, then becomes another program. A process of its own, so that dropping needs
//! no code between fork and exec, and so that what is dropped cannot come back.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set, configure_capability_in_ambient_set,
    remove_capability_from_bounding_set, set_capabilities, set_keep_capabilities,
};

/// To look at the app's calls: its memory, and every file that it may name.
pub const INSPECTION_CAPS: CapabilitySet = CapabilitySet::SYS_PTRACE.union(CapabilitySet::DAC_READ_SEARCH);

/// Why the program does not run.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// Standard input does not name the program's variables.
    #[error(
        "cannot read the program's environment from standard input: {0}; write a JSON object of texts, or leave out --environment"
    )]
    Environment(#[source] serde_json::Error),
    /// A privilege could not be dropped; the program was not started.
    #[error("cannot {operation}: {source}; the program was not started")]
    Drop {
        /// Which.
        operation: &'static str,
        /// Why.
        source: io::Error,
    },
    /// The program cannot be started.
    #[error("cannot start {program:?}: {source}")]
    Start {
        /// The program.
        program: OsString,
        /// Why.
        source: io::Error,
    },
}

/// Becomes `command` with user and group `uid` (unchanged if none) and no other group but `groups`, no capability but `kept` and no way to
/// get one. With `reads_environment` it gets the variables that standard input names as JSON, and neither ours nor that input.
///
/// # Errors
/// Only on failure; otherwise this does not return.
pub fn exec(
    uid: Option<u32>,
    groups: &[u32],
    retained: CapabilitySet,
    reads_environment: bool,
    command: &[OsString],
) -> Result<Infallible, ExecError> {
    // First: who writes it waits for us.
    let variables: Option<BTreeMap<String, String>> =
        reads_environment.then(|| serde_json::from_reader(io::stdin())).transpose().map_err(ExecError::Environment)?;
    if retained == INSPECTION_CAPS {
        // The forwarder has no right to this later. It warns where it has not got it.
        let _ = crate::sys::set_realtime_priority();
    }
    drop_privileges(uid, groups, retained)?;
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| ExecError::Start { program: OsString::new(), source: io::ErrorKind::InvalidInput.into() })?;
    let mut process = Command::new(program);
    process.args(arguments);
    if let Some(variables) = variables {
        process.env_clear().envs(variables).stdin(Stdio::null());
    }
    Err(ExecError::Start { program: program.clone(), source: process.exec() })
}

fn drop_privileges(uid: Option<u32>, groups: &[u32], retained: CapabilitySet) -> Result<(), ExecError> {
    // First, while CAP_SETPCAP is still there.
    drop_bounding_set(retained).map_err(drop_error("empty the capability bounding set"))?;
    if let Some(id) = uid {
        // Otherwise they all go with the user.
        set_keep_capabilities(!retained.is_empty()).map_err(drop_error("keep capabilities"))?;
        let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups).map_err(drop_error("leave all other groups"))?;
        setgid(Gid::from_raw(id)).map_err(drop_error("change the group"))?;
        setuid(Uid::from_raw(id)).map_err(drop_error("change the user"))?;
    }
    clear_ambient_capability_set().map_err(drop_error("clear the ambient capabilities"))?;
    let sets = CapabilitySets { effective: retained, permitted: retained, inheritable: retained };
    set_capabilities(None, sets).map_err(drop_error("drop the capabilities"))?;
    for capability in retained.iter() {
        configure_capability_in_ambient_set(capability, true).map_err(drop_error("hand a capability on"))?;
    }
    prctl::set_no_new_privs().map_err(drop_error("set no_new_privs"))?;
    // Last, because a change of user clears it: nova-init's end is the program's end.
    prctl::set_pdeathsig(Signal::SIGKILL).map_err(drop_error("tie the program to nova-init"))
}

/// Drops every capability that the kernel knows but `kept`, also those younger than this program.
fn drop_bounding_set(retained: CapabilitySet) -> io::Result<()> {
    let current = capabilities(None)?;
    for bit in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << bit);
        if retained.contains(capability) {
            continue;
        }
        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            // The kernel knows no more.
            Err(rustix::io::Errno::INVAL) if bit > 0 => break,
            // Nothing is held, and with no_new_privs nothing can be gained.
            Err(rustix::io::Errno::PERM) if current.permitted.is_empty() => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn drop_error<E: Into<io::Error>>(operation: &'static str) -> impl FnOnce(E) -> ExecError {
    move |source| ExecError::Drop { operation, source: source.into() }
}
