//! The clients that receive the output of the main process.

use nova_daemon::net::unix::UnixStream;
use nova_proto::container::Message;
use tokio::io::WriteHalf;

/// The attached clients. A slow one slows the container down, and a disconnected one is dropped.
#[derive(Default)]
pub(super) struct AttachedClients(Vec<WriteHalf<UnixStream>>);

impl AttachedClients {
    pub(super) fn add(&mut self, writer: WriteHalf<UnixStream>) {
        self.0.push(writer);
    }

    /// Adds a client of a running container, and drops those that have left.
    pub(super) async fn add_late(&mut self, writer: WriteHalf<UnixStream>) {
        // A silent container would otherwise keep the sockets of all its past clients.
        self.send(&Message::Stdout(Vec::new())).await;
        self.add(writer);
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
