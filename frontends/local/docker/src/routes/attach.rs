//! Connects clients to the main process of a container.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use nova_agent::console::LogReader;
use nova_daemon::net::unix::UnixStream;
use nova_local_api::Attach;
use nova_proto::container::{Message, MessageReader, WindowSize};
use tokio::io::ReadHalf;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::logs;
use crate::console::{self, DetachKeys, InputOptions};
use crate::error::Result;
use crate::http::{self, ClientOutput, OutputFormat, PendingStream, Request};
use crate::server::{PendingAttachment, Server};
use crate::state::{Container, lock};
use crate::time;

/// The most clients that wait for one container. A disconnection is not noticed until there is output.
const MAX_PENDING: usize = 8;

/// One attached client.
struct Attachment {
    /// The container's directory.
    dir: PathBuf,
    /// The time of the first output that the client wants, in Unix milliseconds.
    since: u64,
    format: OutputFormat,
    input: InputOptions,
}

pub(super) fn attach(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    let guest = &container.workload.guest;
    let detach_keys = DetachKeys::parse(request.param("detachKeys"))?;

    let attachment = Attachment {
        dir: server.dir(&container.record),
        since: if request.flag("logs") { 0 } else { time::now_ms() },
        format: logs::output_format(&request, &container),
        input: InputOptions {
            is_attached: request.flag("stdin") && guest.stdin,
            closes_stdin: container.record.config.stdin_once == Some(true) && !guest.tty,
            detach_keys: guest.tty.then_some(detach_keys),
        },
    };

    let (session, connected) = oneshot::channel();
    if request.flag("stream") {
        let pending = PendingAttachment { since: attachment.since, session };
        enqueue(&server, &container, pending);

        // A concurrent start either finds the entry, or is visible here.
        match server.inspect(&container.pod_uid())?.map(|current| current.status) {
            Some(status) if !status.state.is_active() && status == container.status => {}
            status => connect_pending(&server, &container, status.is_some()),
        }
    }

    let (response, client) = http::hijack(request, attachment.format);
    tokio::spawn(attachment.run(client, connected));
    Ok(response)
}

fn enqueue(server: &Server, container: &Container, pending: PendingAttachment) {
    let mut attachments = lock(&server.attachments);
    let queue = attachments.entry(container.pod_uid()).or_default();
    if queue.len() >= MAX_PENDING && !container.status.state.is_active() {
        queue.remove(0);
    }

    queue.push(pending);
}

/// Gives each waiting client a session with the monitor. Without one, they get the log and are disconnected.
pub(super) fn connect_pending(server: &Server, container: &Container, has_started: bool) {
    let pending = lock(&server.attachments).remove(container.record.pod_uid()).unwrap_or_default();
    if !has_started || server.node.call(Attach { id: container.pod_uid() }).is_err() {
        return;
    }

    // The caller reports a container that has exited meanwhile.
    let dir = server.dir(&container.record);
    if let Some(size) = console::window_size(container.record.host.console_size.as_deref())
        && !container.status.state.is_active()
    {
        let _ = console::send(&dir, &Message::Resize(size));
    }

    let open = |since| Handle::current().block_on(console::open(&dir, &Message::Attach(since)));
    if pending.is_empty() && container.workload.guest.attach {
        // The monitor waits for a first client.
        let _ = open(u64::MAX);
    }

    for PendingAttachment { since, session } in pending {
        if let Ok(monitor) = open(since) {
            let _is_gone = session.send(monitor);
        }
    }
}

pub(super) fn resize(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    container.check_running()?;

    console::send(&server.dir(&container.record), &Message::Resize(requested_size(&request)?))?;
    Ok(().into_response())
}

pub(super) fn requested_size(request: &Request) -> Result<WindowSize> {
    Ok(WindowSize { rows: request.parsed("h")?.unwrap_or(0), columns: request.parsed("w")?.unwrap_or(0) })
}

impl Attachment {
    async fn run(self, client: PendingStream, connected: oneshot::Receiver<UnixStream>) -> io::Result<()> {
        let mut client = client.open().await?;

        if let Ok(monitor) = connected.await {
            let (reader, writer) = tokio::io::split(monitor);
            let (process, messages) = mpsc::channel(1);
            tokio::spawn(console::write_messages(messages, writer));

            tokio::select! {
                result = self.copy_output(MessageReader::new(reader), &mut client.output) => result?,
                () = console::copy_input(&mut client.input, self.input.clone(), &process) => return Ok(()),
            }
        } else {
            self.copy_log(&mut client.output).await?;
        }

        client.finish().await;
        Ok(())
    }

    async fn copy_output(
        &self,
        mut monitor: MessageReader<ReadHalf<UnixStream>>,
        client: &mut ClientOutput,
    ) -> io::Result<()> {
        let mut next = monitor.next().await;
        if next.is_err() {
            // The container exited before the monitor served this session.
            return self.copy_log(client).await;
        }

        loop {
            match next {
                Ok(Message::Stdout(data)) => client.send(self.format.encode(false, &data)).await?,
                Ok(Message::Stderr(data)) => client.send(self.format.encode(true, &data)).await?,
                Ok(Message::Exit(_)) | Err(_) => return Ok(()),
                Ok(_) => {}
            }
            next = monitor.next().await;
        }
    }

    async fn copy_log(&self, client: &mut ClientOutput) -> io::Result<()> {
        let mut log = LogReader::new(&self.dir);
        let end = time::now_ms();

        loop {
            let chunks = log.read()?;
            if chunks.first().is_none_or(|chunk| chunk.time > end) {
                return Ok(());
            }

            for chunk in chunks.iter().filter(|chunk| chunk.time >= self.since) {
                client.send(self.format.encode(chunk.is_stderr, &chunk.data)).await?;
            }
        }
    }
}
