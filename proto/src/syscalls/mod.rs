//! The protocol between a guest and the node's syscall supervisor.
//!
//! The guest requests the seccomp filters to start a program under, and a verdict for each syscall that those filters
//! do not allow outright.
//!
//! ```text
//! guest --> node    a `Syscalls` hello, then requests     offset 0              4
//! node --> guest    responses, in any order                      length n (u32) message (n bytes)
//! ```
//!
//! Integers are big endian. A message starts with a kind byte. Strings are a `u16` length followed by bytes that need
//! not be UTF-8. The guest chooses the IDs; the node only echoes them to match responses to requests.
//!
//! Any malformed message closes the connection, which fails the guest's pending syscalls. A guest therefore sends
//! fields that older nodes cannot parse only after it has received [`LOADER_SUPPORTED`].
//!
//! A guest with one app sends plain requests. A pod prefixes a request with the image of the container that makes it
//! ([`SyscallRequest::encode_for`]), which it does only for a `ticket` from the node.

mod decode;
mod encode;
pub mod never;
#[cfg(feature = "ticket")]
pub mod ticket;

/// Length of the message header, in bytes.
pub const HEADER_LEN: usize = 4;
/// Maximum message length, in bytes.
pub const MAX_MESSAGE_LEN: usize = 64 * 1024;
/// Maximum string length, in bytes (`PATH_MAX`).
pub const MAX_TEXT_LEN: usize = 4096;
/// Maximum number of program arguments reported. Their total size is limited by [`MAX_ARGUMENT_BYTES`].
pub const MAX_ARGUMENTS: usize = 64;
/// Maximum total size of the reported arguments, in bytes.
pub const MAX_ARGUMENT_BYTES: usize = 8 * 1024;
/// Ends an argument that was shortened, or stands for omitted arguments.
pub const TRUNCATED: &[u8] = b"...";
/// Maximum number of files in one exec: the program, plus an interpreter for each `#!` line that the kernel follows.
pub const MAX_FILES: usize = 6;
/// Maximum filter length, in instructions (`BPF_MAXINSNS`).
pub const MAX_FILTER_INSTRUCTIONS: usize = 4096;
/// Maximum number of paths in a [`LaunchPlan`].
pub const MAX_PATHS: usize = 256;
/// The first message from a node that supports [`ExecTarget::loader`].
///
/// It is an unsolicited verdict with ID 0, which guests never use. Older guests ignore it and older nodes do not send
/// it.
pub const LOADER_SUPPORTED: SyscallResponse = SyscallResponse::Verdict { id: 0, errno: 0 };

/// A request or report from the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyscallRequest {
    /// The app is about to start a program. [`SyscallResponse::Plan`] provides its filters.
    Start {
        /// The request ID, echoed in the response.
        id: u64,
        /// `AUDIT_ARCH_*` of the guest.
        arch: u32,
    },
    /// A syscall is blocked on a seccomp notification, awaiting a [`SyscallResponse::Verdict`].
    Call(PendingCall),
    /// A report of syscalls that the guest failed without a verdict from the node.
    Denied {
        /// The `AUDIT_ARCH_*` value of the syscall.
        arch: u32,
        /// The syscall number.
        number: u32,
        /// `true` if the node did not respond in time; `false` if the syscall is never allowed or its exec target could
        /// not be inspected.
        timed_out: bool,
        /// Number of occurrences since the previous report.
        count: u64,
    },
}

/// A syscall that is awaiting a verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingCall {
    /// The request ID, echoed in the response.
    pub id: u64,
    /// The thread ID in the guest's initial PID namespace.
    pub thread: u32,
    /// The `AUDIT_ARCH_*` value of the syscall.
    pub arch: u32,
    /// The syscall number on that architecture.
    pub number: u32,
    /// The six argument registers.
    pub registers: [u64; 6],
    /// The program to be executed, for `execve` and `execveat`.
    pub exec: Option<ExecTarget>,
}

/// The program that an `execve` would run.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct ExecTarget {
    /// The named file, followed by the chain of `#!` interpreters. Empty if no file was found.
    pub files: Vec<ExecFile>,
    /// The program's arguments, truncated to the protocol's limits.
    pub arguments: Vec<Vec<u8>>,
    /// The dynamic loader that the kernel runs for the last file, as a symlink-free path in the app's root. Empty if
    /// there is none or the node does not support this field.
    pub loader: Vec<u8>,
}

/// An executable file, as resolved and hashed by the guest.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ExecFile {
    /// The symlink-free path in the app's root. Empty if the file has no path, such as a memfd.
    pub path: Vec<u8>,
    /// SHA-256 of the contents, or `None` if the file is unreadable.
    pub sha256: Option<[u8; 32]>,
}

/// A response from the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyscallResponse {
    /// The program may start under the given plan.
    Plan {
        /// The ID of the request.
        id: u64,
        /// The restrictions to apply.
        plan: LaunchPlan,
    },
    /// The program must not start.
    NoPlan {
        /// The ID of the request.
        id: u64,
        /// A human-readable explanation.
        reason: String,
    },
    /// The verdict for a pending syscall.
    Verdict {
        /// The ID of the request.
        id: u64,
        /// Zero lets the syscall continue; any other value fails it with that errno.
        errno: u16,
    },
}

/// The restrictions that a program runs under.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LaunchPlan {
    /// Seccomp filters to install in order, each an array of `struct sock_filter` in the guest's byte order. The last
    /// one gets the notification listener.
    pub filters: Vec<Vec<u8>>,
    /// Files and directories from which programs may be executed. If empty, only the node's verdicts restrict
    /// execution.
    pub executable_paths: Vec<Vec<u8>>,
    /// Additional milliseconds that a syscall may wait beyond the guest's own timeout, to allow for human approval.
    pub hold_ms: u32,
}

/// The error returned when decoding a malformed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed syscall protocol message")]
pub struct MalformedMessageError;

/// Parses a header and returns the length of the message that follows.
///
/// # Errors
/// Fails if the length is zero or exceeds [`MAX_MESSAGE_LEN`].
pub fn parse_header(header: [u8; HEADER_LEN]) -> Result<usize, MalformedMessageError> {
    let length = usize::try_from(u32::from_be_bytes(header)).ok();
    length.filter(|length| (1..=MAX_MESSAGE_LEN).contains(length)).ok_or(MalformedMessageError)
}

/// Shortens the longest arguments to a common length, so that all of them fit into `max_bytes`. A shortened argument
/// ends in [`TRUNCATED`], for which `max_bytes` must leave room. A long argument therefore hides neither its own start
/// nor later arguments.
pub fn truncate_arguments(arguments: &mut [Vec<u8>], max_bytes: usize) {
    let mut by_length: Vec<_> = arguments.iter_mut().collect();
    by_length.sort_by_key(|argument| argument.len());

    let count = by_length.len();
    let mut remaining = max_bytes;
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
        let registers = [1, 2, 3, 4, 5, u64::MAX];
        SyscallRequest::Call(PendingCall { id: 7, thread: 12, arch: 0xc000_003e, number: 59, registers, exec })
    }

    /// Checks the header of `message` and returns its body.
    fn body(message: &[u8]) -> &[u8] {
        let (header, body) = message.split_first_chunk::<HEADER_LEN>().unwrap();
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

        let filters = vec![vec![1; 16], vec![2; 8]];
        let plan = LaunchPlan { filters, executable_paths: vec![b"/usr".to_vec()], hold_ms: 7 };
        for response in [
            SyscallResponse::Plan { id: 1, plan },
            SyscallResponse::NoPlan { id: 2, reason: "no profile".to_owned() },
            SyscallResponse::Verdict { id: 3, errno: 1 },
        ] {
            assert_eq!(SyscallResponse::decode(body(&response.encode())), Ok(response));
        }
    }

    #[test]
    fn image_prefix_is_optional_and_single() {
        let image = crate::ids::ImageDigest::new(format!("sha256:{}", "a".repeat(64))).unwrap();
        let plain = call(None).encode();
        let prefixed = call(None).encode_for(Some(&image));
        assert_eq!(call(None).encode_for(None), plain);
        assert_eq!(SyscallRequest::decode_with_image(body(&plain)), Ok((None, call(None))));
        assert_eq!(SyscallRequest::decode_with_image(body(&prefixed)), Ok((Some(image), call(None))));

        let prefix = body(&prefixed).strip_suffix(body(&plain)).unwrap();
        for malformed in [[prefix, body(&prefixed)].concat(), [&[4, 0, 1, b'x'], body(&plain)].concat()] {
            assert_eq!(SyscallRequest::decode_with_image(&malformed), Err(MalformedMessageError));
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

        let plan = |length| SyscallResponse::Plan {
            id: 1,
            plan: LaunchPlan { filters: vec![vec![0; length]], ..LaunchPlan::default() },
        };
        assert!(SyscallResponse::decode(body(&plan(12).encode())).is_err(), "partial instruction");
        assert!(SyscallResponse::decode(body(&plan(0).encode())).is_err(), "empty filter");
    }

    #[test]
    fn omits_empty_loader_for_older_nodes() {
        let encode_with_loader = |loader: &[u8]| {
            let exec = ExecTarget { loader: loader.to_vec(), ..ExecTarget::default() };
            body(&call(Some(exec)).encode()).to_vec()
        };

        let older = encode_with_loader(b"");
        let newer = encode_with_loader(b"/ld");

        // Exec flag set, zero files, zero arguments.
        assert!(older.ends_with(&[0xff, 1, 0, 0, 0, 0]), "{older:?}");
        assert_eq!(newer, [&older[..], &[0, 3], b"/ld"].concat());

        let sent_empty = [&older[..], &[0, 0]].concat();
        assert!(SyscallRequest::decode(&sent_empty).is_err(), "an absent loader must be omitted, not sent empty");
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
