use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::dial::{ConnectionRequirements, Pools, Selection, UpstreamProtocol};
use crate::endpoint::table::tests::endpoint;

const HEADERS: u8 = 1;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const NO_MORE_STREAMS: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
const ONE_STREAM: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1];
/// A HEADERS frame with `:status: 200` that ends stream 1.
const RESPONSE: [u8; 10] = [0, 0, 1, HEADERS, 5, 0, 0, 0, 1, 0x88];
const SECOND_RESPONSE: [u8; 10] = [0, 0, 1, HEADERS, 5, 0, 0, 0, 3, 0x88];

fn grpc_request() -> Box<Request<RequestBody>> {
    let request = Request::post("/a.b/C").header("host", "a").header("content-type", "application/grpc");
    Box::new(request.body(RequestBody::default()).unwrap())
}

fn ignore_interim(_: http::StatusCode, _: &http::HeaderMap) {}

/// Reads frames up to the next HEADERS.
async fn read_until_headers(app: &mut TcpStream) {
    loop {
        let mut head = [0; 9];
        app.read_exact(&mut head).await.unwrap();
        let length = usize::from(head[1]) << 8 | usize::from(head[2]);
        app.read_exact(&mut vec![0; length]).await.unwrap();
        if head[3] == HEADERS {
            return;
        }
    }
}

#[tokio::test]
async fn waits_while_stream_limit_is_zero() {
    let local = tokio::task::LocalSet::new();
    let scenario = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let endpoint = endpoint("a", "10.0.0.1", 3);
        let pod = endpoint.spec().pod_uid.clone();
        let pool = Pools::default().new_private(&pod, 1, UpstreamProtocol::Http2, MessageLimits::default());
        let quota = UpstreamQuota::new(&endpoint);
        let selection = &Selection::default();
        let needs = ConnectionRequirements {
            quota: &quota,
            selection,
            non_retryable: false,
            may_probe: true,
            newer_than: None,
        };
        let dial = async { TcpStream::connect(addr).await.map(Stream::Tcp).map_err(|_| Reason::UpstreamRefused) };
        let mut first = pool.open(needs, |_| dial).await.unwrap().upstream;
        let (mut app, _) = listener.accept().await.unwrap();
        app.write_all(&SETTINGS).await.unwrap();
        let (meter, timer) = &Default::default();
        let timeout = ResponseTimeout { duration: Duration::from_hours(1), meter, timer };
        let attempt = Attempt { on_interim: &ignore_interim, timeout, limits: pool.limits(), was_idle: false };
        let sending = send(&mut first, grpc_request(), &attempt);

        let responding = async {
            app.read_exact(&mut [0; 24]).await.unwrap();
            read_until_headers(&mut app).await;
            app.write_all(&RESPONSE).await.unwrap();
        };
        assert!(tokio::join!(sending, responding).0.is_ok());

        // The second request reserves a stream, but the app lowers its stream limit to zero before the request is sent.
        let mut second = pool.checkout(needs).unwrap();
        app.write_all(&NO_MORE_STREAMS).await.unwrap();

        while pool.checkout(needs).is_some() {
            tokio::task::yield_now().await;
        }

        let sending = send(&mut second, grpc_request(), &attempt);
        let resuming = async {
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(30)).await;
            tokio::time::resume();

            app.write_all(&ONE_STREAM).await.unwrap();
            read_until_headers(&mut app).await;
            app.write_all(&SECOND_RESPONSE).await.unwrap();
        };
        assert!(tokio::join!(sending, resuming).0.is_ok());
    };
    local.run_until(tokio::time::timeout(Duration::from_secs(90), scenario)).await.unwrap();
}
