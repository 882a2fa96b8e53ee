//! What a supervisor that is not root asks of the broker, which owns the pods' folders: to open a socket in one of them. Each question and
//! each answer is one message of a SEQPACKET socket; an open descriptor travels beside the answer.
//!
//! ```text
//! supervisor --> broker   offset 0        1       2                  2+n
//!                                version  what    pod uid (n bytes)  0   name (the rest)
//!                                         1 dial a socket of the app
//!                                         2 the listener of a socket that apps call on
//! broker --> supervisor   offset 0        1
//!                                version  outcome: 0 done, with one descriptor; else a `Refusal`
//! ```

use crate::ids::PodUid;
use crate::uds::SocketFile;

/// Version of the messages.
const VERSION: u8 = 1;
/// Longest question, in bytes.
pub const MAX_REQUEST_LEN: usize = 512;
/// Length of an answer, in bytes.
pub const RESPONSE_LEN: usize = 2;

/// A question. Who asks is the socket's peer, and nothing in here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerRequest {
    /// What is wanted.
    pub operation: BrokerOperation,
    /// Whose folder it is in.
    pub pod: PodUid,
    /// The socket.
    pub file: SocketFile,
}

/// What is wanted of the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerOperation {
    /// A connection to a socket of the app.
    Dial,
    /// The listener of a socket on which the app calls out. All that ask get the same one.
    Listen,
}

/// Why there is no descriptor. Label of a metric and detail of an audit line, so the set is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BrokerError {
    /// There is no such socket, or nobody listens on it: as with a port on which nobody listens yet.
    Absent,
    /// A link stands there. It is not followed.
    Symlink,
    /// Something else than a socket for streams stands there.
    NotASocket,
    /// The socket's mode keeps us out.
    Denied,
    /// The app does not accept: its queue is full.
    Overloaded,
    /// The folder is not one that the carrier made.
    UnmanagedDir,
    /// The question was malformed, or this user may not ask.
    Forbidden,
    /// The broker failed.
    Failed,
    /// The app has filled the folder: no socket can be made in it.
    DirFull,
}

/// Bytes that are no message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is no message of the broker's protocol")]
pub struct MalformedMessageError;

impl BrokerRequest {
    /// The question as one message.
    #[must_use]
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

    /// Reads one message.
    ///
    /// # Errors
    /// When it is none, or names something that is no pod or no clean name.
    pub fn decode(message: &[u8]) -> Result<Self, MalformedMessageError> {
        let [VERSION, operation, rest @ ..] = message else { return Err(MalformedMessageError) };
        let operation = match operation {
            1 => BrokerOperation::Dial,
            2 => BrokerOperation::Listen,
            _ => return Err(MalformedMessageError),
        };
        let end = rest.iter().position(|byte| *byte == 0).filter(|_| message.len() <= MAX_REQUEST_LEN).ok_or(MalformedMessageError)?;
        let text = |bytes| std::str::from_utf8(bytes).map_err(|_| MalformedMessageError);
        let pod = PodUid::new(text(&rest[..end])?).map_err(|_| MalformedMessageError)?;
        let file = SocketFile::new(text(&rest[end + 1..])?).map_err(|_| MalformedMessageError)?;
        Ok(Self { operation, pod, file })
    }
}

impl BrokerError {
    /// All of them: each is counted from zero.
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

    /// The refusal as a word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Symlink => "symlink",
            Self::NotASocket => "not_a_socket",
            Self::Denied => "denied",
            Self::Overloaded => "overloaded",
            Self::UnmanagedDir => "not_ours",
            Self::Forbidden => "forbidden",
            Self::Failed => "broker_failed",
            Self::DirFull => "folder_full",
        }
    }

    /// What it means, and what to do.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Absent => {
                "absent: nobody listens on it; start the app, which must remove the file of the one before and bind again"
            }
            Self::Symlink => {
                "symlink: a link stands there, and none is followed; let the app bind its socket there itself"
            }
            Self::NotASocket => "not_a_socket: something else than a socket for streams stands there; remove it",
            Self::Denied => {
                "denied: its mode keeps the supervisor out; let the app give it mode 0660 after bind, and leave it the pod's group"
            }
            Self::Overloaded => "overloaded: the app does not accept, and its queue is full",
            Self::UnmanagedDir => {
                "not_ours: its folder is not one that the CSI driver made; mount the driver's volume, or in a lab set [sockets] any_file_system"
            }
            Self::Forbidden => {
                "forbidden: the broker does not answer this user; name it with --supervisor-uid of nova-uds-csi"
            }
            Self::Failed => "broker_failed: the broker did not answer, or failed; look at the log of nova-uds-csi",
            Self::DirFull => "folder_full: the app has filled the folder of its pod; let it remove files",
        }
    }
}

/// The answer as one message.
#[must_use]
pub fn encode_response(response: Result<(), BrokerError>) -> [u8; RESPONSE_LEN] {
    let outcome =
        response.err().map_or(0, |error| 1 + BrokerError::ALL.iter().position(|candidate| *candidate == error).unwrap_or(0));
    [VERSION, u8::try_from(outcome).unwrap_or(u8::MAX)]
}

/// Reads an answer.
///
/// # Errors
/// When it is none.
pub fn decode_response(message: &[u8]) -> Result<Result<(), BrokerError>, MalformedMessageError> {
    match message {
        [VERSION, 0] => Ok(Ok(())),
        [VERSION, outcome] => BrokerError::ALL.get(usize::from(*outcome) - 1).map(|error| Err(*error)).ok_or(MalformedMessageError),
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
            pod: PodUid::new("0d3c7b1e-9f52").expect("a uid"),
            file: SocketFile::new("app.sock").expect("a name"),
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
