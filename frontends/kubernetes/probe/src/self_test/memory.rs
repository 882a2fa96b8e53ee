//! Runs a pod out of memory. A container cannot read the `oom_score_adj` of nova's processes, but it can see whether
//! they survive.
//!
//! The kernel may kill a whole container, so a sidecar allocates and the main container observes.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

const OBSERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8081);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the sandbox to stop if one of nova's processes was killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits for the observer, and then uses `mebibytes` of memory. After a restart it only waits.
pub(super) async fn allocate(mebibytes: usize) {
    let _connection = loop {
        match TcpStream::connect(OBSERVER).await {
            Ok(connection) => break connection,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    };

    // The kernel would refuse a single block that is larger than the VM.
    let blocks = vec![vec![1_u8; 1 << 20]; mebibytes];
    std::hint::black_box(blocks);
}

/// Waits for the end of the process that allocates, and checks that the relay has outlived it.
pub(super) async fn observe() -> anyhow::Result<()> {
    let listener = TcpListener::bind(OBSERVER).await?;
    println!("exhausting the pod's memory; if the log ends here, the kernel killed the sandbox instead of the sidecar");

    let (mut connection, _) = listener.accept().await?;
    drop(listener);
    connection.read_to_end(&mut Vec::new()).await.context("failed to wait for the sidecar")?;
    sleep(SHUTDOWN_TIMEOUT).await;

    // The device disappears with the relay.
    ensure!(std::fs::exists("/sys/class/net/eth0")?, "the kernel killed nova's relay instead of the sidecar");
    println!("the pod has survived");
    Ok(())
}
