//! The server of the [API](nova_local_api).

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::geteuid;
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_local_api::{Create, Error, ErrorCode, Greeting, MAX_REQUEST_LEN, OpenFiles, OpenForward, Request, Watch};
use nova_proto::admin::Response;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::oneshot;
use tracing::Instrument;

use super::node::{Node, invalid};
use super::{create, files, grants, lifecycle, remove, tracker};

/// Delay after a failed `accept`, which is usually a lack of descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

struct Connection(BufReader<UnixStream>);

pub(super) async fn serve(node: Arc<Node>, listener: UnixListener) -> Infallible {
    loop {
        match listener.accept().await {
            Ok(stream) => {
                tokio::spawn(serve_client(Arc::clone(&node), stream));
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}

async fn serve_client(node: Arc<Node>, stream: UnixStream) {
    // The socket's mode does not bind a process that has CAP_DAC_OVERRIDE.
    if !stream.peer_cred().is_ok_and(|peer| peer.uid() == geteuid().as_raw()) {
        tracing::debug!("refused a client of another user");
        return;
    }

    if let Err(error) = Box::pin(Connection(BufReader::new(stream)).serve(&node)).await {
        tracing::debug!(%error, "API connection failed");
    }
}

impl Connection {
    async fn serve(mut self, node: &Arc<Node>) -> io::Result<()> {
        self.send(&Greeting::current()).await?;

        let mut line = Vec::new();
        (&mut self.0).take(MAX_REQUEST_LEN).read_until(b'\n', &mut line).await?;
        let request = serde_json::from_slice::<Request>(&line);
        drop(line);

        match request {
            Ok(request) => {
                let span = tracing::debug_span!("call", op = request.op());
                self.dispatch(node, request).instrument(span).await
            }
            Err(error) => self.respond::<()>(Err(invalid(format!("invalid request: {error}")))).await,
        }
    }

    async fn dispatch(&mut self, node: &Arc<Node>, request: Request) -> io::Result<()> {
        tracing::debug!("received a call");
        match request {
            Request::Create(call) => self.create(node, call).await,
            Request::Start(call) => self.respond(lifecycle::start(node, call).await).await,
            Request::Restart(call) => self.respond(lifecycle::restart(node, call).await).await,
            Request::Signal(call) => self.respond(lifecycle::signal(node, call).await).await,
            Request::Stop(call) => self.respond(lifecycle::stop(node, call).await).await,
            Request::Remove(call) => self.respond(remove::remove(node, call).await).await,
            Request::AddGrants(call) => self.respond(grants::add(node, call).await).await,
            Request::RevokeGrants(call) => self.respond(grants::revoke(node, call).await).await,
            Request::EndRecordings(call) => self.respond(lifecycle::end_recordings(node, call).await).await,
            Request::Ready(_) => self.respond(lifecycle::ready(node).await).await,
            Request::List(call) => self.respond(Ok(lifecycle::list(node, &call))).await,
            Request::Inspect(call) => self.respond(node.get(&call.id).map(|it| lifecycle::inspect(node, &it))).await,
            Request::Attach(call) => self.respond_unless_closed(lifecycle::attach(node, call)).await,
            Request::OpenFiles(call) => Box::pin(self.files(node, &call)).await,
            Request::Wait(call) => self.respond_unless_closed(lifecycle::wait(node, call)).await,
            Request::Watch(call) => self.watch(node, &call).await,
            Request::OpenForward(call) => self.forward(node, call).await,
            Request::Shutdown(_) => self.shut_down(node).await,
            Request::RemoveImage(_)
            | Request::PruneImages(_)
            | Request::ApproveProfile(_)
            | Request::RemoveProfile(_)
            | Request::RemoveRecordings(_)
            | Request::CreateVolume(_)
            | Request::RemoveVolume(_)
            | Request::DistrustPath(_) => self.respond(node.change_storage(request).await).await,
        }
    }

    async fn create(&mut self, node: &Arc<Node>, call: Create) -> io::Result<()> {
        let id = call.workload.pod_uid.clone();
        let is_provisional = call.is_provisional && !call.dry_run;

        let result = create::create(node, call).await;
        let is_created = result.is_ok();
        let responded = self.respond(result).await;

        if is_created && is_provisional {
            self.closed().await;
            remove::remove_unless_started(node, &id).await;
        }
        responded
    }

    async fn files(&mut self, node: &Node, call: &OpenFiles) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel::<files::Lease>();
        let hold = async {
            if let Ok(lease) = receiver.await {
                self.respond(Ok(&lease.console)).await?;
                self.closed().await;
            }
            Ok(())
        };

        match tokio::join!(files::serve(node, call, sender), hold) {
            (Ok(()), held) => held,
            (Err(error), _) => self.respond::<()>(Err(error)).await,
        }
    }

    async fn watch(&mut self, node: &Node, call: &Watch) -> io::Result<()> {
        // Changes of health are not followed without a subscriber, and must not appear as new.
        for entry in node.entries() {
            tracker::refresh(node, &entry);
        }

        let mut events = node.events.subscribe();
        node.subscribed.notify_waiters();
        self.respond(Ok(())).await?;

        loop {
            let event = tokio::select! {
                event = events.recv() => event.map_err(io::Error::other)?,
                () = self.closed() => return Ok(()),
            };
            if call.labels.matches(&event.labels) {
                self.send(&event).await?;
            }
        }
    }

    async fn forward(&mut self, node: &Node, call: OpenForward) -> io::Result<()> {
        let result = grants::open_forward(node, call.clone()).await;
        let is_open = result.is_ok();
        let responded = self.respond(result).await;

        if is_open {
            self.closed().await;
            grants::close_forward(node, &call.id, call.name).await;
        }
        responded
    }

    async fn shut_down(&mut self, node: &Arc<Node>) -> io::Result<()> {
        lifecycle::shut_down(node).await;
        let responded = self.respond(Ok(())).await;

        node.agent.shut_down_gracefully();
        responded
    }

    /// Responds to a call that changes nothing, and that may never end.
    async fn respond_unless_closed<T: Serialize>(
        &mut self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> io::Result<()> {
        tokio::select! {
            biased;
            result = call => self.respond(result).await,
            () = self.closed() => Ok(()),
        }
    }

    async fn respond<T: Serialize>(&mut self, result: Result<T, Error>) -> io::Result<()> {
        match &result {
            Ok(_) => tracing::debug!("call succeeded"),
            // This message can quote the request, which has secrets and the environment.
            Err(Error { code: code @ ErrorCode::InvalidArgument, .. }) => tracing::debug!(?code, "call failed"),
            Err(error) => tracing::debug!(code = ?error.code, %error, "call failed"),
        }

        self.send(&Response::from(result)).await
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }

    /// Waits until the client closes its end.
    async fn closed(&mut self) {
        let _ = tokio::io::copy_buf(&mut self.0, &mut tokio::io::sink()).await;
    }
}
