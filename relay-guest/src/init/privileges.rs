//! `nova-init exec`: irreversibly drops privileges, then executes another program. Running as a separate process avoids
//! the need for code between `fork` and `exec`.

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

/// Capabilities needed to inspect the app's syscalls: access to its memory and to any file it can name.
pub const INSPECTION_CAPS: CapabilitySet = CapabilitySet::SYS_PTRACE.union(CapabilitySet::DAC_READ_SEARCH);

/// An error dropping privileges or executing the program.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("failed to read the environment from stdin: {0}; pass a JSON object of strings, or omit --environment")]
    Environment(#[source] serde_json::Error),
    #[error("cannot {operation}: {source}; the program was not started")]
    Drop { operation: &'static str, source: io::Error },
    #[error("cannot start {program:?}: {source}")]
    Start { program: OsString, source: io::Error },
}

/// Drops privileges and executes `command`. Returns only on failure.
///
/// The program runs with `uid` as its user and group (unchanged if `None`), `groups` as its supplementary groups and
/// only the `retained` capabilities, and cannot gain more. With `reads_environment`, its environment is replaced by the
/// JSON object on stdin, and its stdin is `/dev/null`.
pub fn exec(
    uid: Option<u32>,
    groups: &[u32],
    retained: CapabilitySet,
    reads_environment: bool,
    command: &[OsString],
) -> Result<Infallible, ExecError> {
    // Read this first, because the parent blocks until it is consumed.
    let variables: Option<BTreeMap<String, String>> = if reads_environment {
        Some(serde_json::from_reader(io::stdin()).map_err(ExecError::Environment)?)
    } else {
        None
    };

    if retained == INSPECTION_CAPS {
        // The forwarder cannot raise its own priority later. It logs a warning if this failed.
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
    // Must come first, while `CAP_SETPCAP` is still held.
    drop_bounding_set(retained).map_err(drop_error("empty the capability bounding set"))?;
    if let Some(id) = uid {
        // `setuid` would otherwise clear all capabilities.
        set_keep_capabilities(!retained.is_empty()).map_err(drop_error("keep capabilities"))?;
        let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups).map_err(drop_error("set supplementary groups"))?;
        setgid(Gid::from_raw(id)).map_err(drop_error("change the group"))?;
        setuid(Uid::from_raw(id)).map_err(drop_error("change the user"))?;
    }

    clear_ambient_capability_set().map_err(drop_error("clear the ambient capabilities"))?;
    let sets = CapabilitySets { effective: retained, permitted: retained, inheritable: retained };
    set_capabilities(None, sets).map_err(drop_error("drop the capabilities"))?;

    for capability in retained.iter() {
        configure_capability_in_ambient_set(capability, true).map_err(drop_error("raise an ambient capability"))?;
    }

    prctl::set_no_new_privs().map_err(drop_error("set no_new_privs"))?;

    // Must come last, because changing the user clears it. Kills the program when `nova-init` exits.
    prctl::set_pdeathsig(Signal::SIGKILL).map_err(drop_error("set the parent death signal"))
}

/// Removes all but `retained` from the bounding set, including capabilities newer than this program.
fn drop_bounding_set(retained: CapabilitySet) -> io::Result<()> {
    let current = capabilities(None)?;
    for bit in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << bit);
        if retained.contains(capability) {
            continue;
        }

        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            // Past the last capability that the kernel supports.
            Err(rustix::io::Errno::INVAL) if bit > 0 => break,
            // No capabilities are held, and `no_new_privs` prevents gaining any.
            Err(rustix::io::Errno::PERM) if current.permitted.is_empty() => break,
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
}

fn drop_error<E: Into<io::Error>>(operation: &'static str) -> impl FnOnce(E) -> ExecError {
    move |source| ExecError::Drop { operation, source: source.into() }
}
