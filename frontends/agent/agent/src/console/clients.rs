//! The clients that receive the output of the main process.

use std::io;
use std::path::Path;

use nova_daemon::net::unix::UnixStream;
use nova_proto::container::Message;
use tokio::io::WriteHalf;

use super::log::LogReader;
use super::sessions::Attachment;

/// The attached clients. A slow one slows the container down, and a disconnected one is dropped.
#[derive(Default)]
pub(super) struct AttachedClients(Vec<WriteHalf<UnixStream>>);

impl AttachedClients {
    pub(super) fn add(&mut self, writer: WriteHalf<UnixStream>) {
        self.0.push(writer);
    }

    /// Adds a client after it has caught up with the log in `dir`, which must not grow meanwhile.
    pub(super) async fn add_with_replay(&mut self, mut attachment: Attachment, dir: &Path) {
        // A silent container would otherwise keep the sockets of all its past clients.
        self.send(&Message::Stdout(Vec::new())).await;

        if replay(&mut attachment, dir).await.is_ok() {
            self.add(attachment.writer);
        }
    }

    /// Sends a message to each client. Cancellation drops those that have yet to receive all of it.
    pub(super) async fn send(&mut self, message: &Message) {
        for mut writer in std::mem::take(&mut self.0) {
            if message.write(&mut writer).await.is_ok() {
                self.add(writer);
            }
        }
    }
}

async fn replay(Attachment { since, writer }: &mut Attachment, dir: &Path) -> io::Result<()> {
    let mut log = LogReader::new(dir);
    loop {
        let chunks = log.read()?;
        if chunks.is_empty() {
            return Ok(());
        }

        for chunk in chunks.into_iter().filter(|chunk| chunk.time >= *since) {
            let message = if chunk.is_stderr { Message::Stderr(chunk.data) } else { Message::Stdout(chunk.data) };
            message.write(writer).await?;
        }
    }
}
