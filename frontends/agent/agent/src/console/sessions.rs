//! The sessions of the monitor's clients.

use std::future::pending;
use std::io;
use std::time::Duration;

use nova_daemon::net::unix::UnixStream;
use nova_proto::container::{Message, MessageReader, WindowSize};
use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;

use super::config::MonitorConfig;
use super::status::ContainerStatus;

/// Time allowed for a client's first message, and for the guest to take a signal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a guest's error message, in characters before escaping.
const MAX_ERROR_LEN: usize = 1024;
/// Exit code of a session that the monitor refuses, as for Docker's own errors.
const EXIT_REFUSED: u8 = 125;

/// A connected client.
pub(super) struct Client {
    pub(super) reader: MessageReader<ReadHalf<UnixStream>>,
    pub(super) writer: WriteHalf<UnixStream>,
}

/// The state that sessions share with the monitor.
pub(super) struct Sessions {
    pub(super) config: MonitorConfig,
    pub(super) status: watch::Receiver<ContainerStatus>,
    /// Hands the first client that sends `Start` to the monitor, which then closes the channel.
    pub(super) start: mpsc::Sender<(WindowSize, Client)>,
    /// Hands the clients that send `Attach` to the monitor.
    pub(super) attach: mpsc::Sender<WriteHalf<UnixStream>>,
    /// Messages for the main process.
    pub(super) input: mpsc::Sender<Message>,
    /// Notified of each new client.
    pub(super) accepted: Notify,
}

impl Sessions {
    /// Serves a connection, whose first message selects the session.
    pub(super) async fn serve(&self, stream: UnixStream) -> io::Result<()> {
        let (reader, writer) = split(stream);
        let mut client = Client { reader: MessageReader::new(reader), writer };
        match timeout(REQUEST_TIMEOUT, client.reader.next()).await?? {
            Message::Start(size) => match self.start.try_send((size, client)) {
                Ok(()) => Ok(()),
                Err(error) => {
                    let (_, client) = error.into_inner();
                    client.refuse("the container has started without this client").await
                }
            },
            Message::Attach => self.attach(client).await,
            request @ (Message::Exec(..) | Message::Files(_)) => self.exec(&request, client).await,
            request @ Message::Signal(_) => timeout(REQUEST_TIMEOUT, self.signal(&request)).await?,
            _ => client.refuse("the first message must be Start, Attach, Exec, Files or Signal").await,
        }
    }

    async fn attach(&self, Client { mut reader, writer }: Client) -> io::Result<()> {
        if self.attach.send(writer).await.is_ok() {
            self.forward_input(&mut reader).await;
        }
        Ok(())
    }

    /// Forwards a client's input to the main process until either is gone. Returns whether the client has closed it.
    pub(super) async fn forward_input(&self, client: &mut MessageReader<ReadHalf<UnixStream>>) -> bool {
        let mut has_closed = false;
        loop {
            let message = tokio::select! {
                message = client.next() => message,
                () = self.input.closed() => return has_closed,
            };
            let Ok(message) = message else { return has_closed };

            has_closed |= message == Message::StdinClosed;
            let _has_exited = self.input.send(message).await;
        }
    }

    async fn exec(&self, request: &Message, mut client: Client) -> io::Result<()> {
        if !self.wait_until_running().await {
            return client.refuse("the container is not running").await;
        }

        let (guest_reader, mut guest_writer) = match self.config.open_console().await {
            Ok(guest) => split(guest),
            Err(error) => return client.refuse(&format!("failed to open the container's console: {error}")).await,
        };
        request.write(&mut guest_writer).await?;

        let input = async {
            loop {
                let message = client.reader.next().await?;
                if message.write(&mut guest_writer).await.is_err() {
                    break;
                }
            }
            // The process has exited, and its last output may still be unread.
            pending().await
        };

        let output = async {
            let mut guest = MessageReader::new(guest_reader);
            loop {
                let message = sanitize(guest.next().await?);
                message.write(&mut client.writer).await?;
                if matches!(message, Message::Exit(_)) {
                    return Ok(());
                }
            }
        };

        tokio::select! {
            result = input => result,
            result = output => result,
        }
    }

    pub(super) async fn signal(&self, request: &Message) -> io::Result<()> {
        if self.wait_until_running().await {
            let mut guest = self.config.open_console().await.map_err(io::Error::other)?;
            request.write(&mut guest).await?;

            // A muxer may discard unsent data when its peer closes, so the guest closes first.
            let _ = MessageReader::new(guest).next().await;
        }
        Ok(())
    }

    /// Waits for the container to start, and returns `false` if it has exited.
    pub(super) async fn wait_until_running(&self) -> bool {
        let mut status = self.status.clone();
        let status = status.wait_for(|status| status.started_at.is_some() || status.exit_code.is_some()).await;
        status.is_ok_and(|status| status.exit_code.is_none())
    }
}

impl Client {
    async fn refuse(mut self, reason: &str) -> io::Result<()> {
        Message::Error(reason.to_owned()).write(&mut self.writer).await?;
        Message::Exit(EXIT_REFUSED).write(&mut self.writer).await
    }
}

/// Shortens the text of a guest's error and escapes all but printable ASCII, because it is shown as nova's own output.
pub(super) fn sanitize(message: Message) -> Message {
    let Message::Error(text) = message else { return message };
    let text: String = text.trim_end().chars().take(MAX_ERROR_LEN).collect();
    Message::Error(nova_daemon::terminal::escape(&text))
}
