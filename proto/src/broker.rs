//! The socket broker protocol.
//!
//! The broker owns the per-pod socket directories and opens sockets in them for unprivileged supervisors. Each request
//! and each response is a single `SOCK_SEQPACKET` message. A successful response carries a file descriptor
//! (`SCM_RIGHTS`).
//!
//! ```text
//! supervisor --> broker   offset 0        1          2                  2+n
//!                                version  operation  pod UID (n bytes)  0    socket name (remainder)
//!                                         1 connect to an app's socket
//!                                         2 get the listener of a socket that apps connect to
//! broker --> supervisor   offset 0        1
//!                                version  outcome: 0 success, with one descriptor; otherwise a `BrokerError`
//! ```

use crate::ids::PodUid;
use crate::uds::SocketFile;

const VERSION: u8 = 1;
/// Maximum length of a request, in bytes.
pub const MAX_REQUEST_LEN: usize = 512;
/// Length of a response, in bytes.
pub const RESPONSE_LEN: usize = 2;

/// A request to the broker. It carries no identity: the broker authenticates the client by its peer credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerRequest {
    /// The operation to perform on the socket.
    pub operation: BrokerOperation,
    /// The pod whose directory contains the socket.
    pub pod: PodUid,
    /// The socket's file name within that directory.
    pub file: SocketFile,
}

/// An operation that the broker performs for a supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerOperation {
    /// Connect to a socket that the app listens on.
    Dial,
    /// Get the listener of a socket that the app uses for outbound calls. All clients share the same listener.
    Listen,
}

/// The reason a broker request yielded no descriptor. A closed set, used as a metric label and audit detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BrokerError {
    /// The socket does not exist or has no listener, like a TCP port that is not open yet.
    Absent,
    /// The path is a symlink. Symlinks are never followed.
    Symlink,
    /// The path is not a stream socket.
    NotASocket,
    /// The socket's permissions deny access.
    Denied,
    /// The app is not accepting connections and its listen backlog is full.
    Overloaded,
    /// The directory was not created by the CSI driver.
    UnmanagedDir,
    /// The request was malformed, or the client's UID is not authorized.
    Forbidden,
    /// The broker failed or did not respond.
    Failed,
    /// The app has filled the directory, so no socket can be created in it.
    DirFull,
}

/// The error returned when decoding an invalid broker message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed broker message")]
pub struct MalformedMessageError;

impl BrokerRequest {
    /// Encodes the request as a single message.
    pub fn encode(&self) -> Vec<u8> {
        let operation = match self.operation {
            BrokerOperation::Dial => 1,
            BrokerOperation::Listen => 2,
        };

        let mut bytes = vec![VERSION, operation];
        bytes.extend_from_slice(self.pod.as_str().as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(self.file.as_str().as_bytes());
        bytes
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the message is malformed or too long, or if the pod UID or socket name is invalid.
    pub fn decode(message: &[u8]) -> Result<Self, MalformedMessageError> {
        let [VERSION, operation, rest @ ..] = message else { return Err(MalformedMessageError) };
        let operation = match operation {
            1 => BrokerOperation::Dial,
            2 => BrokerOperation::Listen,
            _ => return Err(MalformedMessageError),
        };

        if message.len() > MAX_REQUEST_LEN {
            return Err(MalformedMessageError);
        }

        let end = rest.iter().position(|byte| *byte == 0).ok_or(MalformedMessageError)?;
        let text = |bytes| std::str::from_utf8(bytes).map_err(|_| MalformedMessageError);
        let pod = PodUid::new(text(&rest[..end])?).map_err(|_| MalformedMessageError)?;
        let file = SocketFile::new(text(&rest[end + 1..])?).map_err(|_| MalformedMessageError)?;
        Ok(Self { operation, pod, file })
    }
}

impl BrokerError {
    /// All variants, in wire order. Used to initialize every counter to zero.
    pub const ALL: [Self; 9] = [
        Self::Absent,
        Self::Symlink,
        Self::NotASocket,
        Self::Denied,
        Self::Overloaded,
        Self::UnmanagedDir,
        Self::Forbidden,
        Self::Failed,
        Self::DirFull,
    ];

    /// Returns the code used in metrics and audit records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Symlink => "symlink",
            Self::NotASocket => "not_a_socket",
            Self::Denied => "denied",
            Self::Overloaded => "overloaded",
            Self::UnmanagedDir => "unmanaged_directory",
            Self::Forbidden => "forbidden",
            Self::Failed => "broker_failed",
            Self::DirFull => "directory_full",
        }
    }

    /// Returns the code followed by an explanation and a suggested fix.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Absent => {
                "absent: the socket has no listener; start the app, which must remove any stale socket file \
                 and bind again"
            }
            Self::Symlink => {
                "symlink: the path is a symlink, which is never followed; have the app bind its socket \
                 directly at this path"
            }
            Self::NotASocket => "not_a_socket: the path is not a stream socket; remove it",
            Self::Denied => {
                "denied: the socket's permissions deny access to the supervisor; have the app set mode 0660 \
                 after bind and keep the pod's group"
            }
            Self::Overloaded => "overloaded: the app is not accepting connections and its listen backlog is full",
            Self::UnmanagedDir => {
                "unmanaged_directory: the directory was not created by the CSI driver; mount the driver's volume, or in \
                 a lab set [sockets] any_file_system"
            }
            Self::Forbidden => {
                "forbidden: the broker does not serve this user; pass its UID to nova-uds-csi with --supervisor-uid"
            }
            Self::Failed => "broker_failed: the broker failed or did not respond; check the nova-uds-csi log",
            Self::DirFull => "directory_full: the app has filled its pod's directory; have it remove files",
        }
    }
}

/// Encodes a response as a single message.
pub fn encode_response(response: Result<(), BrokerError>) -> [u8; RESPONSE_LEN] {
    let outcome = response
        .err()
        .map_or(0, |error| 1 + BrokerError::ALL.iter().position(|candidate| *candidate == error).unwrap_or(0));
    [VERSION, u8::try_from(outcome).unwrap_or(u8::MAX)]
}

/// Decodes a response. The inner result is the outcome reported by the broker.
pub fn decode_response(message: &[u8]) -> Result<Result<(), BrokerError>, MalformedMessageError> {
    match message {
        [VERSION, 0] => Ok(Ok(())),
        [VERSION, outcome] => {
            BrokerError::ALL.get(usize::from(*outcome) - 1).map(|error| Err(*error)).ok_or(MalformedMessageError)
        }
        _ => Err(MalformedMessageError),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_malformed() {
        let request = |operation| BrokerRequest {
            operation,
            pod: PodUid::new("0d3c7b1e-9f52").unwrap(),
            file: SocketFile::new("app.sock").unwrap(),
        };

        for operation in [BrokerOperation::Dial, BrokerOperation::Listen] {
            assert_eq!(BrokerRequest::decode(&request(operation).encode()), Ok(request(operation)));
        }

        for malformed in [
            &b""[..],
            b"\x01",
            b"\x02\x01pod\0a",
            b"\x01\x03pod\0a",
            b"\x01\x01pod",
            b"\x01\x01pod\0",
            b"\x01\x01\0a",
            b"\x01\x01pod\0..",
            b"\x01\x01pod\0a/b",
            b"\x01\x01pod\0a\0b",
            b"\x01\x01../x\0a",
            b"\x01\x01pod\0\xff",
        ] {
            assert_eq!(BrokerRequest::decode(malformed), Err(MalformedMessageError), "{malformed:?}");
        }

        let long = [b"\x01\x01pod\0".as_slice(), &[b'a'; MAX_REQUEST_LEN]].concat();
        assert_eq!(BrokerRequest::decode(&long), Err(MalformedMessageError));

        for response in BrokerError::ALL.map(Err).into_iter().chain([Ok(())]) {
            assert_eq!(decode_response(&encode_response(response)), Ok(response));
        }

        assert_eq!(decode_response(&[VERSION, 10]), Err(MalformedMessageError));
    }
}
