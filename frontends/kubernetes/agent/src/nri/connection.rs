//! One connection to containerd: registers the plugin and serves its requests concurrently.

use std::io;
use std::path::Path;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nova_kube_api::names::NRI_PLUGIN;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::api::{RegisterPluginRequest, Request, Response, Status};
use super::frame::{Channel, Decoder, Frame};

/// Plugins run in the order of their indexes. A late one sees the command and variables that others have set.
const PLUGIN_INDEX: &str = "90";
/// gRPC's `FAILED_PRECONDITION`.
const ERROR_CODE: i32 = 9;
const READ_BUFFER_LEN: usize = 64 * 1024;

/// Serves requests until containerd closes the connection. An error from `handle` fails containerd's operation.
pub(super) async fn serve<F>(socket: &Path, handle: impl Fn(Request) -> F) -> io::Result<()>
where
    F: Future<Output = Result<Vec<u8>, String>>,
{
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&registration().encode()).await?;

    let mut decoder = Decoder::default();
    let mut buffer = vec![0; READ_BUFFER_LEN];
    let mut calls = FuturesUnordered::new();
    loop {
        let count = tokio::select! {
            count = stream.read(&mut buffer) => count?,
            Some(response) = calls.next() => {
                stream.write_all(&Frame::encode(&response)).await?;
                continue;
            }
        };
        if count == 0 {
            return Ok(());
        }

        for frame in decoder.push(&buffer[..count]).map_err(io::Error::other)? {
            match frame.channel {
                Channel::Plugin => {
                    let request = Request::decode(&*frame.message)?;
                    calls.push(respond(frame.stream, handle(request)));
                }
                Channel::Runtime => {
                    let response = Response::decode(&*frame.message)?;
                    check_registration(response)?;
                }
            }
        }
    }
}

fn registration() -> Frame {
    let plugin = RegisterPluginRequest { plugin_name: NRI_PLUGIN.into(), plugin_idx: PLUGIN_INDEX.into() };
    let request = Request {
        service: "nri.pkg.api.v1alpha1.Runtime".into(),
        method: "RegisterPlugin".into(),
        payload: plugin.encode_to_vec(),
        timeout_nano: 0,
    };
    Frame { channel: Channel::Runtime, stream: 1, message: request.encode_to_vec() }
}

fn check_registration(response: Response) -> io::Result<()> {
    if let Some(status) = response.status
        && status.code != 0
    {
        return Err(io::Error::other(format!("registration was rejected: {}", status.message)));
    }
    Ok(())
}

async fn respond(stream: u32, call: impl Future<Output = Result<Vec<u8>, String>>) -> Frame {
    let response = match call.await {
        Ok(payload) => Response { status: None, payload },
        Err(message) => Response { status: Some(Status { code: ERROR_CODE, message }), payload: Vec::new() },
    };
    Frame { channel: Channel::Plugin, stream, message: response.encode_to_vec() }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn pending_request_does_not_block_others() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("nri.sock");
        let listener = UnixListener::bind(&socket).unwrap();

        let release = &Notify::new();
        let plugin = serve(&socket, |request| async move {
            if request.method == "slow" {
                release.notified().await;
                return Err("not ready".to_owned());
            }
            release.notify_one();
            Ok(vec![1])
        });

        let runtime = async {
            let mut stream = listener.accept().await.unwrap().0;
            let mut decoder = Decoder::default();
            let mut frames = Vec::new();

            for (id, method) in [(1, "slow"), (3, "fast")] {
                let message = Request { method: method.into(), ..Request::default() }.encode_to_vec();
                stream.write_all(&Frame { channel: Channel::Plugin, stream: id, message }.encode()).await.unwrap();
            }

            while frames.len() < 3 {
                frames.extend(decoder.push(&[stream.read_u8().await.unwrap()]).unwrap());
            }

            frames
        };

        let (closed, frames) = tokio::join!(plugin, runtime);
        closed.unwrap();
        let response = |index: usize| (frames[index].stream, Response::decode(&*frames[index].message).unwrap());
        assert_eq!(frames[0], registration());
        assert_eq!(response(1), (3, Response { status: None, payload: vec![1] }));
        assert_eq!((response(2).0, response(2).1.status.unwrap().message), (1, "not ready".to_owned()));
    }
}
