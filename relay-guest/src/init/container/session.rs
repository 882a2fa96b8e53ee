//! A console connection that carries the standard streams of one process.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use nova_proto::container::{Message, MessageReader};
use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::error::ProcessError;
use super::process::{RunningProcess, StreamEnd, write_input};
use crate::relay::stream::Stream;

/// Interval between empty messages while the process does not read its input. The connection is not read then, so only
/// a write can detect that the host has closed it.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of an error message, in characters. It can quote the image.
const MAX_ERROR_LEN: usize = 4096;

/// The exit of a process, or why it did not start or `nova-init` killed it.
pub(super) type Outcome = Result<ProcessExit, ProcessError>;

#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessExit {
    pub(super) code: u8,
    /// Whether the process has failed after an OOM kill in the container. The victim is often a child of it.
    pub(super) is_oom_killed: bool,
}

/// An authenticated console connection.
#[derive(Debug)]
pub(super) struct Session {
    reader: MessageReader<ReadHalf<Stream>>,
    writer: WriteHalf<Stream>,
}

impl Session {
    pub(super) fn new(stream: Stream) -> Self {
        let (reader, writer) = split(stream);
        Self { reader: MessageReader::new(reader), writer }
    }

    pub(super) async fn receive(&mut self) -> io::Result<Message> {
        self.reader.next().await
    }

    /// Reports a start without a process, and waits until the host disconnects.
    pub(super) async fn idle(&mut self) {
        if Message::Started.write(&mut self.writer).await.is_ok() {
            while self.receive().await.is_ok() {}
        }
    }

    /// Copies the process's streams until it has exited and all output is sent. `report` can send further messages
    /// while the process runs.
    ///
    /// # Errors
    /// Fails if the host closes the connection or violates the protocol.
    pub(super) async fn attach(
        &mut self,
        process: &RunningProcess,
        stdin: Option<StreamEnd>,
        report: impl AsyncFnOnce(&mpsc::Sender<Message>),
    ) -> io::Result<()> {
        let Self { reader, writer } = self;
        Message::Started.write(writer).await?;

        // With a single writer, cancelling a producer cannot truncate a message.
        let (messages, mut queue) = mpsc::channel::<Message>(1);
        let write = async {
            while let Some(message) = queue.recv().await {
                message.write(writer).await?;
            }
            Ok(())
        };

        let produce = async move {
            let send = async |message| drop(messages.send(message).await);
            let stdout = process.read_output(process.stdout.as_ref(), async |data| send(Message::Stdout(data)).await);
            let stderr = process.read_output(process.stderr.as_ref(), async |data| send(Message::Stderr(data)).await);

            let exit = async {
                tokio::select! {
                    biased;
                    code = process.wait() => code,
                    () = report(&messages) => process.wait().await,
                }
            };

            tokio::select! {
                _ = async { tokio::join!(stdout, stderr, exit) } => Ok(()),
                Err(error) = copy_input(reader, process, stdin, &messages) => Err(error),
            }
        };
        tokio::try_join!(write, produce).map(drop)
    }

    /// Sends the outcome and waits for the host to close the connection. Closing first, or powering off, could discard
    /// data in flight.
    pub(super) async fn finish(self, outcome: Outcome) {
        let Self { mut reader, mut writer } = self;
        let send = async {
            let code = match outcome {
                Ok(ProcessExit { code, is_oom_killed: false }) => code,
                Ok(ProcessExit { code, is_oom_killed: true }) => {
                    Message::OutOfMemory.write(&mut writer).await?;
                    code
                }
                Err(ProcessError { code, message }) => {
                    Message::Error(message.chars().take(MAX_ERROR_LEN).collect()).write(&mut writer).await?;
                    code
                }
            };
            Message::Exit(code).write(&mut writer).await
        };

        // If sending fails, the host is gone.
        let _ = tokio::join!(send, async { while reader.next().await.is_ok() {} });
    }
}

async fn copy_input(
    reader: &mut MessageReader<ReadHalf<Stream>>,
    process: &RunningProcess,
    mut stdin: Option<StreamEnd>,
    messages: &mpsc::Sender<Message>,
) -> io::Result<Infallible> {
    loop {
        match (reader.next().await?, &stdin) {
            (Message::Stdin(data), Some(input)) => {
                // Input that the process no longer accepts is discarded.
                let mut write = std::pin::pin!(write_input(input, &data));
                while timeout(PROBE_INTERVAL, &mut write).await.is_err() {
                    let _ = messages.try_send(Message::Stdout(Vec::new()));
                }
            }
            (Message::Stdin(_), None) => {}
            (Message::StdinClosed, _) => stdin = None,
            (Message::Resize(size), _) => process.resize(size),
            (Message::Signal(number), _) => process.signal(number),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
