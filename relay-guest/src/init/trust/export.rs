//! Passes the CAs from a VM in service mode to its node. The container runtime mounts only the node's directories in
//! containers, so the node agent subscribes to the CAs and writes the trust files there.

use std::convert::Infallible;
use std::io;

use nova_proto::trust::encode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::relay::link::LinkListener;

/// Sends the CAs to each client. They are public, so no token is required.
pub(super) async fn serve(listener: LinkListener, pem: watch::Receiver<String>) -> Infallible {
    let mut clients = JoinSet::new();
    loop {
        let stream = listener.accept_with_retry().await;
        clients.spawn(send_updates(stream, pem.clone()));

        // A client whose connection has failed reconnects.
        while clients.try_join_next().is_some() {}
    }
}

async fn send_updates(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    mut pem: watch::Receiver<String>,
) -> io::Result<()> {
    loop {
        let update = encode(&pem.borrow_and_update()).map_err(io::Error::other)?;
        stream.write_all(&update).await?;

        tokio::select! {
            Ok(()) = pem.changed() => {}
            _closed = stream.read_u8() => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exports_changes_on_one_connection() {
        let pem = watch::Sender::new(String::new());
        let (mut host, guest) = tokio::io::duplex(64);
        let task = tokio::spawn(send_updates(guest, pem.subscribe()));
        assert_eq!(host.read_u32().await.unwrap(), 0);

        pem.send_replace("x".to_owned());
        assert_eq!(host.read_u32().await.unwrap(), 1);
        assert_eq!(host.read_u8().await.unwrap(), b'x');

        drop(host);
        task.await.unwrap().unwrap();
    }
}
