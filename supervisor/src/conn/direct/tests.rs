use std::future::poll_fn;

use futures_util::poll;
use http::Response;
use http_body_util::Full;
use nova_framing::MessageLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local, yield_now};

use super::*;
use crate::net::stream::Stream;

struct Panicking;

impl DeferredFlush for Panicking {
    fn flush(&self) {
        panic!("expected");
    }

    fn cancel(&self) {}
}

async fn with_write_batch(test: impl Future<Output = ()>) {
    let local = LocalSet::new();
    local.spawn_local(write_batch::run());
    local.run_until(async { spawn_local(yield_now()).await.unwrap() }).await;
    local.run_until(test).await;
}

/// Returns both ends of a connection on which a request has been read.
async fn accept_request() -> (TcpStream, Rc<DirectConnection>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();

    let stream = Stream::Tcp(listener.accept().await.unwrap().0);
    let mut io = Box::new(ValidatedIo::server(PrefixedStream::from(stream), MessageLimits::default()));
    io.start_index();

    let mut connection = Connection::new(io).ok().unwrap();
    poll_fn(|cx| connection.poll_request(cx)).await.unwrap();
    (client, DirectConnection::to_client(connection))
}

fn respond(connection: &Rc<DirectConnection>) -> impl Future<Output = io::Result<()>> + Unpin {
    let (head, ()) = Response::new(()).into_parts();
    connection.get().unwrap().queue_response(head.into(), Some(2), false);

    let mut body = Some(Full::new(Bytes::from_static(b"ok")));
    poll_fn(move |cx| connection.poll_send(cx, &mut body))
}

#[tokio::test]
async fn drop_writes_deferred_response() {
    with_write_batch(async {
        let (mut client, connection) = accept_request().await;
        assert!(poll!(respond(&connection)).is_pending());
        drop(connection);

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("\r\n\r\nok"), "{response}");
    })
    .await;
}

#[tokio::test]
async fn detached_flush_reports_failure() {
    with_write_batch(async {
        let (_client, connection) = accept_request().await;
        connection.get().unwrap().io_mut().inner_mut().try_shutdown();

        let task = spawn_local(async move {
            let mut response = respond(&connection);
            assert!(poll!(&mut response).is_pending());
            assert!(connection.detach_flush());

            futures_util::pending!();
            response.await
        });
        assert_eq!(task.await.unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    })
    .await;
}

#[tokio::test]
async fn writes_survive_panic_in_batch() {
    with_write_batch(async {
        let (_first_client, first) = accept_request().await;
        let (_second_client, second) = accept_request().await;

        let task = spawn_local(async move {
            let panicking = Rc::new(Panicking);
            assert!(write_batch::try_push(Rc::<Panicking>::downgrade(&panicking)));

            respond(&first).await?;
            respond(&second).await
        });
        task.await.unwrap().unwrap();
    })
    .await;
}
