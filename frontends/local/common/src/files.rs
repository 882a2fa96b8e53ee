//! The blocking client of a workload's [file sessions](FileRequest). Everything that it returns is untrusted.

use std::io::{self, BufWriter, Cursor, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nova_daemon::terminal::escape;
use nova_local_api::OpenFiles;
use nova_proto::container::{FileRequest, FileStat, Message};

use crate::client::console::{ConsoleError, ConsoleSession};
use crate::client::{Client, Connection, Reply};

/// Size of one message, in bytes.
const CHUNK_SIZE: usize = 64 * 1024;
/// Maximum length of a guest's error, in bytes.
const MAX_ERROR_LEN: usize = 1024;
/// Time for which a workload can count as running after it has stopped accepting sessions.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Access to the files of a workload in any state. An inactive one cannot start until this is dropped.
pub struct Files {
    socket: PathBuf,
    connection: Connection,
}

/// The standard streams of one request. The output ends with an error unless the request has succeeded.
struct Session {
    console: ConsoleSession,
    output: Cursor<Vec<u8>>,
    error: Vec<u8>,
    exit_code: Option<u8>,
}

/// A failure to reach a workload's files.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Call(#[from] nova_local_api::Error),
    #[error(transparent)]
    Session(#[from] io::Error),
}

impl Files {
    /// Waits until the files of the workload with the pod UID `id` are available, which may take a boot.
    pub fn open(client: &Client, id: &str) -> Result<Self, OpenError> {
        let mut first_failure = None;
        loop {
            let Reply { output, connection } = client.call_and_hold(OpenFiles { id: id.to_owned() })?;
            let files = Self { socket: output.socket, connection };

            let Err(error) = files.stat(Path::new("/"), false) else { return Ok(files) };
            if first_failure.get_or_insert_with(Instant::now).elapsed() > EXIT_TIMEOUT {
                return Err(error.into());
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Performs [`FileRequest::Stat`].
    pub fn stat(&self, path: &Path, follow: bool) -> io::Result<Option<FileStat>> {
        let session = self.request(&FileRequest::Stat { path: path.to_owned(), follow })?;

        let mut json = Vec::new();
        session.take(CHUNK_SIZE as u64).read_to_end(&mut json)?;
        serde_json::from_slice(&json).map_err(|_| io::Error::other("the guest sent an invalid response"))
    }

    /// Performs [`FileRequest::Read`], and passes the archive to `consume`, which must use `nova_archive` to parse it.
    pub fn read<T>(
        &self,
        path: &Path,
        follow: bool,
        name: &Path,
        consume: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut session = self.request(&FileRequest::Read { path: path.to_owned(), follow, name: name.to_owned() })?;
        let result = consume(&mut session)?;

        session.finish()?;
        Ok(result)
    }

    /// Performs [`FileRequest::Write`] with the archive that `produce` writes.
    pub fn write(
        &self,
        dir: &Path,
        keep_owners: bool,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut session = self.request(&FileRequest::Write { dir: dir.to_owned(), keep_owners })?;

        let mut input = BufWriter::with_capacity(CHUNK_SIZE, &mut session);
        let produced = produce(&mut input).and_then(|()| input.flush());
        let _unsent = input.into_parts();

        match produced.and_then(|()| session.send(&Message::StdinClosed)) {
            Ok(()) => session.finish(),
            // The guest has given up, and its response says why.
            Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                session.finish().and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    fn request(&self, request: &FileRequest) -> io::Result<Session> {
        let request = Message::Files(serde_json::to_vec(request)?);
        let console = ConsoleSession::open(&self.socket, &request).map_err(to_io_error)?;
        Ok(Session { console, output: Cursor::default(), error: Vec::new(), exit_code: None })
    }
}

impl Session {
    fn send(&mut self, message: &Message) -> io::Result<()> {
        self.console.send(message).map_err(to_io_error)
    }

    /// Skips the padding of an archive, and returns the outcome.
    fn finish(&mut self) -> io::Result<()> {
        io::copy(&mut self.take(CHUNK_SIZE as u64), &mut io::sink())?;
        if self.exit_code.is_some() { Ok(()) } else { Err(io::Error::other("the guest sent data after the archive")) }
    }
}

/// Returns the name of a source in a destination directory, which is `.` if only its contents are copied.
pub fn base_name(source: &str) -> &Path {
    match source.trim_end_matches('/').rsplit('/').next() {
        None | Some("" | "..") => Path::new("."),
        Some(name) => Path::new(name),
    }
}

/// Returns whether a path can only be a directory, as one that ends in `/` or `/.`.
pub fn names_directory(path: &str) -> bool {
    path.ends_with('/') || base_name(path) == Path::new(".")
}

fn to_io_error(error: ConsoleError) -> io::Error {
    match error {
        ConsoleError::Connect(_) | ConsoleError::Closed => stopped(),
        ConsoleError::Send(error) => error,
        ConsoleError::Encode(error) | ConsoleError::Parse(error) => io::Error::other(error),
    }
}

fn stopped() -> io::Error {
    io::Error::other("the workload stopped during the copy: repeat the command")
}

impl Drop for Files {
    fn drop(&mut self) {
        // Written files are then on the disk, and the volumes are free for other workloads.
        self.connection.close();
    }
}

impl Read for Session {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.output.read(buffer)?;
            match self.exit_code {
                _ if length > 0 || buffer.is_empty() => return Ok(length),
                Some(0) => return Ok(0),
                Some(_) if self.error.is_empty() => return Err(stopped()),
                Some(_) => return Err(io::Error::other(escape(String::from_utf8_lossy(&self.error).trim_end()))),
                None => {}
            }

            match self.console.receive().map_err(to_io_error)? {
                Message::Stdout(data) => self.output = Cursor::new(data),
                Message::Stderr(data) => self.error.extend(data),
                Message::Error(text) => self.error.extend(text.bytes()),
                Message::Exit(code) => self.exit_code = Some(code),
                _ => {}
            }
            self.error.truncate(MAX_ERROR_LEN);
        }
    }
}

impl Write for Session {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(CHUNK_SIZE);
        self.send(&Message::Stdin(data[..length].to_vec()))?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
