//! The DNS server on port 53 of every captured address, over UDP and TCP.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_proto::hello::HelloKind;
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::{Context, push_message, read_message, write_and_flush};
use super::dns::{Resolution, Response, Transport};
use crate::lock;
use crate::relay::packet::{self, AddressPair};

pub(super) const PORT: u16 = 53;
/// Maximum number of UDP queries waiting for the supervisor. Further ones get a synthetic address or SERVFAIL.
const MAX_FORWARDED: usize = 64;
/// Timeout for the supervisor's response.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for cluster names, which the supervisor answers from memory. It is below the retry interval of resolvers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for each query on a TCP connection, from waiting for it to sending the response.
const TCP_QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers a UDP query. If it needs the supervisor, a task in `forwarded` does so.
pub(super) fn serve_datagram(
    context: &Arc<Context>,
    forwarded: &mut JoinSet<()>,
    addresses: AddressPair,
    query: &[u8],
) {
    let respond = move |context: &Context, response: &[u8]| {
        context.tun.write(&packet::datagram(addresses.reversed(), response));
    };
    match resolve(context, query, Transport::Udp) {
        None => {}
        Some(Resolution::Respond(response)) => respond(context, &response),
        Some(Resolution::Forward(_, response)) if forwarded.len() >= MAX_FORWARDED => {
            respond(context, &complete(context, *response, None));
        }
        Some(Resolution::Forward(query, response)) => {
            let context = Arc::clone(context);
            forwarded.spawn(async move {
                let exchange = async {
                    let _permit = context.budget.outbound().await;
                    forward(&context, &query).await
                };
                respond(&context, &wait_and_complete(&context, *response, exchange).await);
            });
        }
    }
}

/// Answers queries on a TCP connection until it closes or is idle (RFC 7766).
pub(super) async fn serve_stream(context: &Context, mut app: TcpStream) {
    while let Ok(Ok(())) = timeout(TCP_QUERY_TIMEOUT, serve_query(context, &mut app)).await {}
}

async fn serve_query(context: &Context, app: &mut TcpStream) -> io::Result<()> {
    let query = read_message(app).await?;
    let response = match resolve(context, &query, Transport::Tcp).ok_or(io::ErrorKind::InvalidData)? {
        Resolution::Respond(response) => response,
        Resolution::Forward(query, response) => wait_and_complete(context, *response, forward(context, &query)).await,
    };
    write_message(app, &response).await
}

fn resolve(context: &Context, query: &[u8], transport: Transport) -> Option<Resolution> {
    lock(&context.dns).resolve(query, transport, Instant::now())
}

/// Completes `response` with the result of `exchange`, or without it after a timeout.
async fn wait_and_complete(
    context: &Context,
    response: Response,
    exchange: impl Future<Output = io::Result<Vec<u8>>>,
) -> Vec<u8> {
    let limit = if response.has_fallback() { CLUSTER_TIMEOUT } else { FORWARD_TIMEOUT };
    let upstream = timeout(limit, exchange).await.ok().and_then(Result::ok);
    complete(context, response, upstream.as_deref())
}

fn complete(context: &Context, response: Response, upstream: Option<&[u8]>) -> Vec<u8> {
    lock(&context.dns).complete(response, upstream, Instant::now())
}

/// Returns the supervisor's response to `query`.
async fn forward(context: &Context, query: &[u8]) -> io::Result<Vec<u8>> {
    let (mut link, _guard) = context.slots.open(HelloKind::Dns, "").await?;
    write_message(&mut link, query).await?;
    read_message(&mut link).await
}

async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let mut bytes = Vec::new();
    push_message(&mut bytes, message);
    write_and_flush(stream, &bytes).await
}
