//! The recording of one pod: a file with each distinct syscall once, in the format of the audit log.
//!
//! Unlike the audit log, it is not rotated, has no hourly quota and omits the arguments of programs. A syscall is
//! written before it proceeds, so the file is complete as soon as the app has exited.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use nova_audit::{SyscallEvent, SyscallKind, SyscallReason};
use nova_profile::store::AppIdentity;
use nova_proto::syscalls::{ExecTarget, PendingCall};
use serde::Serialize;

use crate::decider::denial;
use crate::endpoints::Endpoint;
use crate::event::{self, SyscallOutcome};
use crate::journal::EventKey;

/// Several times what the largest valid profile needs. Also bounds the memory used for deduplication.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// An open recording.
pub(crate) struct Recording {
    app: AppIdentity,
    state: Mutex<State>,
}

struct State {
    file: File,
    len: u64,
    written: HashSet<EventKey>,
    is_marked_incomplete: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    /// Tells a tenant's recordings from those of an earlier tenant with the same name.
    time: String,
    #[serde(flatten)]
    app: &'a AppIdentity,
    #[serde(flatten)]
    event: &'a SyscallEvent,
    count: u64,
}

impl Recording {
    /// Opens `<pod UID>.jsonl` in `dir`. Later boots of the pod append to it.
    pub(crate) fn open(dir: &Path, endpoint: &Endpoint) -> io::Result<Self> {
        let path = dir.join(format!("{}.jsonl", endpoint.pod_uid));
        let file = File::options().create(true).append(true).mode(0o640).open(path)?;
        let state = State { len: file.metadata()?.len(), file, written: HashSet::new(), is_marked_incomplete: false };
        Ok(Self { app: endpoint.app.clone(), state: Mutex::new(state) })
    }

    /// Adds a syscall unless an equivalent one is there. A full recording is marked as incomplete instead.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The syscall must then be denied, or its absence would go unnoticed.
    pub(crate) fn add(&self, app: &AppIdentity, call: &PendingCall, outcome: &SyscallOutcome) -> io::Result<()> {
        let without_arguments = |exec: &ExecTarget| ExecTarget { arguments: Vec::new(), ..exec.clone() };
        let call = PendingCall { exec: call.exec.as_ref().map(without_arguments), ..*call };
        let key = EventKey { image: app.image.clone(), ..EventKey::for_call(&call, outcome.clone()) };
        let mut state = self.lock();

        if state.written.contains(&key) {
            return Ok(());
        }

        if state.len >= MAX_FILE_BYTES {
            drop(state);
            return self.mark_incomplete(SyscallReason::LogBudget);
        }

        state.append(app, &event::with_call(outcome.to_event(SyscallKind::Syscall), &call))?;
        state.written.insert(key);
        Ok(())
    }

    /// Notes, once, that syscalls are missing.
    pub(crate) fn mark_incomplete(&self, reason: SyscallReason) -> io::Result<()> {
        let mut state = self.lock();
        if !state.is_marked_incomplete {
            state.append(&self.app, &denial(reason).to_event(SyscallKind::Dropped))?;
            state.is_marked_incomplete = true;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic leads at most to a duplicate line, so poisoning is harmless.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn append(&mut self, app: &AppIdentity, event: &SyscallEvent) -> io::Result<()> {
        let time = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
        let mut line = serde_json::to_vec(&Line { time, app, event, count: 1 })?;
        line.push(b'\n');

        // A partial line would corrupt the next one.
        self.file.write_all(&line).inspect_err(|_| drop(self.file.set_len(self.len)))?;
        self.len += line.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::tests::endpoint;

    #[test]
    fn full_recording_is_marked_once() {
        let dir = tempfile::tempdir().unwrap();
        let recording = Recording::open(dir.path(), &endpoint()).unwrap();
        recording.lock().len = MAX_FILE_BYTES - 1;

        for number in [1, 2, 3] {
            let call = PendingCall { id: 1, thread: 1, arch: 1, number, registers: [0; 6], exec: None };
            recording.add(&recording.app, &call, &denial(SyscallReason::NoProfile)).unwrap();
        }

        let text = std::fs::read_to_string(dir.path().join("pod.jsonl")).unwrap();
        assert_eq!(Vec::from_iter(text.lines().map(|line| line.contains("\"dropped\""))), [false, true]);
    }
}
