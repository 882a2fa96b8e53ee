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
pub const MAX_QUESTION: usize = 512;
/// Length of an answer, in bytes.
pub const ANSWER_LEN: usize = 2;

/// A question. Who asks is the socket's peer, and nothing in here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// What is wanted.
    pub what: What,
    /// Whose folder it is in.
    pub pod: PodUid,
    /// The socket.
    pub file: SocketFile,
}

/// What is wanted of the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// A connection to a socket of the app.
    Dial,
    /// The listener of a socket on which the app calls out. All that ask get the same one.
    Listen,
}

/// Why there is no descriptor. Label of a metric and detail of an audit line, so the set is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Refusal {
    /// There is no such socket, or nobody listens on it: as with a port on which nobody listens yet.
    Absent,
    /// A link stands there. It is not followed.
    Link,
    /// Something else than a socket for streams stands there.
    NotASocket,
    /// The socket's mode keeps us out.
    Denied,
    /// The app does not accept: its queue is full.
    Overloaded,
    /// The folder is not one that the carrier made.
    NotOurs,
    /// The question was malformed, or this user may not ask.
    Forbidden,
    /// The broker failed.
    Failed,
    /// The app has filled the folder: no socket can be made in it.
    FolderFull,
}

/// Bytes that are no message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is no message of the broker's protocol")]
pub struct Malformed;

impl Question {
    /// The question as one message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let what = match self.what {
            What::Dial => 1,
            What::Listen => 2,
        };
        let mut bytes = vec![VERSION, what];
        bytes.extend_from_slice(self.pod.as_str().as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(self.file.as_str().as_bytes());
        bytes
    }

    /// Reads one message.
    ///
    /// # Errors
    /// When it is none, or names something that is no pod or no clean name.
    pub fn decode(message: &[u8]) -> Result<Self, Malformed> {
        let [VERSION, what, rest @ ..] = message else { return Err(Malformed) };
        let what = match what {
            1 => What::Dial,
            2 => What::Listen,
            _ => return Err(Malformed),
        };
        let end = rest.iter().position(|byte| *byte == 0).filter(|_| message.len() <= MAX_QUESTION).ok_or(Malformed)?;
        let text = |bytes| std::str::from_utf8(bytes).map_err(|_| Malformed);
        let pod = PodUid::new(text(&rest[..end])?).map_err(|_| Malformed)?;
        let file = SocketFile::new(text(&rest[end + 1..])?).map_err(|_| Malformed)?;
        Ok(Self { what, pod, file })
    }
}

impl Refusal {
    /// All of them: each is counted from zero.
    pub const ALL: [Self; 9] = [
        Self::Absent,
        Self::Link,
        Self::NotASocket,
        Self::Denied,
        Self::Overloaded,
        Self::NotOurs,
        Self::Forbidden,
        Self::Failed,
        Self::FolderFull,
    ];

    /// The refusal as a word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Link => "symlink",
            Self::NotASocket => "not_a_socket",
            Self::Denied => "denied",
            Self::Overloaded => "overloaded",
            Self::NotOurs => "not_ours",
            Self::Forbidden => "forbidden",
            Self::Failed => "broker_failed",
            Self::FolderFull => "folder_full",
        }
    }

    /// What it means, and what to do.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Absent => {
                "absent: nobody listens on it; start the app, which must remove the file of the one before and bind again"
            }
            Self::Link => {
                "symlink: a link stands there, and none is followed; let the app bind its socket there itself"
            }
            Self::NotASocket => "not_a_socket: something else than a socket for streams stands there; remove it",
            Self::Denied => {
                "denied: its mode keeps the supervisor out; let the app give it mode 0660 after bind, and leave it the pod's group"
            }
            Self::Overloaded => "overloaded: the app does not accept, and its queue is full",
            Self::NotOurs => {
                "not_ours: its folder is not one that the CSI driver made; mount the driver's volume, or in a lab set [sockets] any_file_system"
            }
            Self::Forbidden => {
                "forbidden: the broker does not answer this user; name it with --supervisor-uid of nova-uds-csi"
            }
            Self::Failed => "broker_failed: the broker did not answer, or failed; look at the log of nova-uds-csi",
            Self::FolderFull => "folder_full: the app has filled the folder of its pod; let it remove files",
        }
    }
}

/// The answer as one message.
#[must_use]
pub fn encode_answer(answer: Result<(), Refusal>) -> [u8; ANSWER_LEN] {
    let outcome =
        answer.err().map_or(0, |refusal| 1 + Refusal::ALL.iter().position(|one| *one == refusal).unwrap_or(0));
    [VERSION, u8::try_from(outcome).unwrap_or(u8::MAX)]
}

/// Reads an answer.
///
/// # Errors
/// When it is none.
pub fn decode_answer(message: &[u8]) -> Result<Result<(), Refusal>, Malformed> {
    match message {
        [VERSION, 0] => Ok(Ok(())),
        [VERSION, outcome] => Refusal::ALL.get(usize::from(*outcome) - 1).map(|refusal| Err(*refusal)).ok_or(Malformed),
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_they_were_written_and_others_are_none() {
        let question = |what| Question {
            what,
            pod: PodUid::new("0d3c7b1e-9f52").expect("a uid"),
            file: SocketFile::new("app.sock").expect("a name"),
        };
        for what in [What::Dial, What::Listen] {
            assert_eq!(Question::decode(&question(what).encode()), Ok(question(what)));
        }
        for bad in [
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
            assert_eq!(Question::decode(bad), Err(Malformed), "{bad:?}");
        }
        let long = [b"\x01\x01pod\0".as_slice(), &[b'a'; MAX_QUESTION]].concat();
        assert_eq!(Question::decode(&long), Err(Malformed));
        for answer in Refusal::ALL.map(Err).into_iter().chain([Ok(())]) {
            assert_eq!(decode_answer(&encode_answer(answer)), Ok(answer));
        }
        assert_eq!(decode_answer(&[VERSION, 10]), Err(Malformed));
    }
}
