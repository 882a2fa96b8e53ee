//! What passes between a guest and the node's syscall supervisor: which filter a program starts under, and whether a call that the
//! filter does not allow by itself may go on.
//!
//! ```text
//! guest --> node    a hello of kind `Syscalls`, then questions        offset 0              4
//! node --> guest    answers, in any order                                    length n (u32) message (n bytes)
//! ```
//!
//! Numbers are big endian. A message begins with a byte for its kind; texts are a length (u16) and bytes, which need not be UTF-8. Ids are
//! the guest's, and mean nothing to the node but which question an answer is for. Whatever does not fit exactly is refused, and the
//! connection ends: a guest's calls then fail. So a guest tells what older nodes do not read only after [`READS_LOADERS`].

mod decode;
mod encode;
pub mod never;

/// Length of the fixed part, in bytes.
pub const HEADER_LEN: usize = 4;
/// Longest message, in bytes.
pub const MAX_MESSAGE_LEN: usize = 64 * 1024;
/// Longest text, in bytes: the kernel's longest path.
pub const MAX_TEXT_LEN: usize = 4096;
/// Most arguments of a program that are told; of all of them no more than [`ARGUMENT_BYTES_MAX`].
pub const MAX_ARGUMENTS: usize = 64;
/// Most bytes of arguments that are told.
pub const MAX_ARGUMENT_BYTES: usize = 8 * 1024;
/// Ends an argument that was shortened, or stands for omitted arguments.
pub const TRUNCATED: &[u8] = b"...";
/// Most files of one start: the program, and an interpreter for each `#!` line that the kernel follows.
pub const MAX_FILES: usize = 6;
/// Longest filter, in instructions: the kernel's.
pub const MAX_FILTER_INSTRUCTIONS: usize = 4096;
/// Most paths that a plan may name.
pub const MAX_PATHS: usize = 256;
/// What a node says first if it reads [`Start::loader`]: a verdict that nobody asked for, since ids of guests begin with 1. Older guests pass
/// over it; older nodes do not say it.
pub const LOADER_SUPPORTED: SyscallResponse = SyscallResponse::Verdict { id: 0, errno: 0 };

/// What a guest asks or tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyscallRequest {
    /// A program of the app wants to start. [`Answer::Plan`] says under which filter.
    Start {
        /// The answer has the same.
        id: u64,
        /// `AUDIT_ARCH_*` of the guest.
        arch: u32,
    },
    /// A call waits in the kernel. [`Answer::Verdict`] says what becomes of it.
    Call(PendingCall),
    /// Calls that failed in the guest while the node was not responding.
    Denied {
        /// `AUDIT_ARCH_*`
        arch: u32,
        /// Number of the call.
        number: u32,
        /// Whether the node did not answer in time; otherwise the call is never allowed, or what it starts cannot be looked at.
        timed_out: bool,
        /// How often, since it was last told.
        count: u64,
    },
}

/// A call that waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingCall {
    /// The answer has the same.
    pub id: u64,
    /// The thread, as the guest's first namespace numbers it.
    pub thread: u32,
    /// `AUDIT_ARCH_*`
    pub arch: u32,
    /// Number of the call on that architecture.
    pub number: u32,
    /// Its registers.
    pub registers: [u64; 6],
    /// What it would start, for `execve` and `execveat`.
    pub exec: Option<ExecTarget>,
}

/// What `execve` would start.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct ExecTarget {
    /// The file that is named, then the interpreter of its `#!` line, and so on. Empty: no file could be found.
    pub files: Vec<ExecFile>,
    /// The arguments of the call, as many as are told.
    pub arguments: Vec<Vec<u8>>,
    /// The dynamic loader that the kernel executes with the last file: its path in the app's root, without links. Empty: there is none, or
    /// the node does not read it.
    pub loader: Vec<u8>,
}

/// A file as the guest has found and read it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ExecFile {
    /// Its path in the app's root, without links. Empty: it has none, as a file in memory.
    pub path: Vec<u8>,
    /// SHA-256 of what is in it; `None`: it cannot be read.
    pub sha256: Option<[u8; 32]>,
}

/// What the node answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyscallResponse {
    /// How a program starts.
    Plan {
        /// That of the question.
        id: u64,
        /// What it runs under.
        plan: LaunchPlan,
    },
    /// It must not start, and why, for people.
    NoPlan {
        /// That of the question.
        id: u64,
        /// Why.
        reason: String,
    },
    /// What becomes of a call.
    Verdict {
        /// That of the question.
        id: u64,
        /// 0: it goes on. Otherwise it fails with this error.
        errno: u16,
    },
}

/// What a program runs under.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LaunchPlan {
    /// Filters to install one after the other, each a row of `struct sock_filter` in the byte order of the guest. The last one gets the listener.
    pub filters: Vec<Vec<u8>>,
    /// Files and folders in which programs may be executed; empty: no limit but the node's answers.
    pub executable_paths: Vec<Vec<u8>>,
    /// Milliseconds that its calls may wait beyond the guest's own deadline, because the node asks people.
    pub hold_ms: u32,
}

/// A message is not what the layout allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a message about syscalls")]
pub struct MalformedMessageError;

/// How many bytes of message follow the fixed part.
///
/// # Errors
/// When there would be none or too many.
pub fn parse_header(header: [u8; HEADER_LEN]) -> Result<usize, MalformedMessageError> {
    usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| (1..=MAX_MESSAGE_LEN).contains(length)).ok_or(MalformedMessageError)
}

/// Shortens the longest arguments to a common length, so that all of them fit into `max_bytes`. A shortened argument ends in
/// [`TRUNCATED`], for which `max_bytes` must leave room. A long argument therefore hides neither its own start nor later arguments.
pub fn truncate_arguments(arguments: &mut [Vec<u8>], max_bytes: usize) {
    let mut by_length: Vec<_> = arguments.iter_mut().collect();
    by_length.sort_by_key(|argument| argument.len());
    let (count, mut remaining) = (by_length.len(), max_bytes);
    for (index, argument) in by_length.into_iter().enumerate() {
        let share = remaining / (count - index);
        if argument.len() > share {
            argument.truncate(share.saturating_sub(TRUNCATED.len()));
            // Half a character would make the log escape the whole argument.
            if let Err(error) = str::from_utf8(argument)
                && error.error_len().is_none()
            {
                argument.truncate(error.valid_up_to());
            }
            argument.extend_from_slice(TRUNCATED);
        }
        remaining = remaining.saturating_sub(argument.len());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn truncates_only_longest_arguments() {
        let mut arguments = ["x".repeat(99), "-c".to_owned(), "\u{e9}".repeat(50)].map(String::into_bytes);
        truncate_arguments(&mut arguments, 18);
        assert_eq!(arguments, ["xxxxx...", "-c", "\u{e9}\u{e9}..."].map(str::as_bytes));
    }

    fn call(exec: Option<ExecTarget>) -> SyscallRequest {
        SyscallRequest::Call(PendingCall {
            id: 7,
            thread: 12,
            arch: 0xc000_003e,
            number: 59,
            registers: [1, 2, 3, 4, 5, u64::MAX],
            exec,
        })
    }

    /// What is read from the whole message.
    fn body(message: &[u8]) -> &[u8] {
        let (header, body) = message.split_first_chunk::<HEADER_LEN>().expect("a head");
        assert_eq!(parse_header(*header), Ok(body.len()));
        body
    }

    #[test]
    fn round_trips_including_non_utf8() {
        let file = |path: &[u8], sha256| ExecFile { path: path.to_vec(), sha256 };
        let exec = ExecTarget {
            files: vec![file(b"/app/\xff", Some([9; 32])), file(b"", None)],
            arguments: vec![b"a b".to_vec(), vec![], vec![0xc3, 0x28]],
            loader: b"/lib/ld.so".to_vec(),
        };
        for request in [
            SyscallRequest::Start { id: u64::MAX, arch: 1 },
            call(None),
            call(Some(exec)),
            call(Some(ExecTarget::default())),
            SyscallRequest::Denied { arch: 0xc000_003e, number: 425, timed_out: false, count: 3 },
            SyscallRequest::Denied { arch: 0xc000_00b7, number: 0, timed_out: true, count: u64::MAX },
        ] {
            assert_eq!(SyscallRequest::decode(body(&request.encode())), Ok(request));
        }
        for response in [
            SyscallResponse::Plan {
                id: 1,
                plan: LaunchPlan { filters: vec![vec![1; 16], vec![2; 8]], executable_paths: vec![b"/usr".to_vec()], hold_ms: 7 },
            },
            SyscallResponse::NoPlan { id: 2, reason: "no profile".to_owned() },
            SyscallResponse::Verdict { id: 3, errno: 1 },
        ] {
            assert_eq!(SyscallResponse::decode(body(&response.encode())), Ok(response));
        }
    }

    #[test]
    fn rejects_messages_over_limits() {
        assert_eq!(parse_header([0, 0, 0, 0]), Err(MalformedMessageError));
        assert_eq!(parse_header([0, 1, 0, 1]), Err(MalformedMessageError));
        let decode_exec = |files: usize, arguments: usize, length: usize| {
            let file = ExecFile { path: b"/x".to_vec(), sha256: None };
            let arguments = vec![vec![b'x'; length]; arguments];
            let exec = ExecTarget { files: vec![file; files], arguments, loader: Vec::new() };
            SyscallRequest::decode(body(&call(Some(exec)).encode()))
        };
        assert!(decode_exec(MAX_FILES, MAX_ARGUMENTS, MAX_ARGUMENT_BYTES / MAX_ARGUMENTS).is_ok());
        assert!(decode_exec(MAX_FILES + 1, 0, 0).is_err() && decode_exec(0, MAX_ARGUMENTS + 1, 0).is_err());
        assert!(decode_exec(0, 2, MAX_ARGUMENT_BYTES / 2 + 1).is_err());
        let plan = |length| SyscallResponse::Plan { id: 1, plan: LaunchPlan { filters: vec![vec![0; length]], ..LaunchPlan::default() } };
        assert!(SyscallResponse::decode(body(&plan(12).encode())).is_err(), "half an instruction");
        assert!(SyscallResponse::decode(body(&plan(0).encode())).is_err(), "a filter without any");
    }

    #[test]
    fn omits_empty_loader_for_older_nodes() {
        let encode_with_loader = |loader: &[u8]| {
            let exec = ExecTarget { loader: loader.to_vec(), ..ExecTarget::default() };
            body(&call(Some(exec)).encode()).to_vec()
        };
        let (older, newer) = (encode_with_loader(b""), encode_with_loader(b"/ld"));
        // A start, no file, no argument.
        assert!(older.ends_with(&[0xff, 1, 0, 0, 0, 0]), "{older:?}");
        assert_eq!(newer, [&older[..], &[0, 3], b"/ld"].concat());
        assert!(SyscallRequest::decode(&[&older[..], &[0, 0]].concat()).is_err(), "none is not told as an empty one");
    }

    proptest! {
        #[test]
        fn round_trips_any_decoded_input(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(request) = SyscallRequest::decode(&bytes) {
                let encoded = request.encode();
                prop_assert_eq!(body(&encoded), bytes.as_slice());
            }
            if let Ok(response) = SyscallResponse::decode(&bytes) {
                let encoded = response.encode();
                prop_assert_eq!(body(&encoded), bytes.as_slice());
            }
        }
    }
}
