//! The latency of one workload's calls while another's bodies keep the data threads busy.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::try_join_all;
use nova_programs::block_on;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::bench::case::{NOVA, Pattern, Row};
use crate::bench::client::with_timeout;
use crate::bench::ingress::{Ingress, NOVA_HOST_APP};
use crate::bench::table::{Metric, Table};
use crate::bench::target::{ORDER, Target};
use crate::bench::{Args, load};

pub(in crate::bench) const DOWNLOAD: &str = "download";
pub(in crate::bench) const TINY_DOWNLOAD: &str = "tiny chunks, down";
pub(in crate::bench) const TINY_UPLOAD: &str = "tiny chunks, up";

/// The name of each row, and the request of its endless body.
const FLOODS: [(&str, &str); 3] =
    [(DOWNLOAD, "GET /endless/large"), (TINY_DOWNLOAD, "GET /endless/tiny"), (TINY_UPLOAD, "POST /sink")];
/// Enough for every data thread to get some of each workload's connections.
const CONNECTIONS: usize = 8;
const CALLS_PER_SECOND: u32 = 200;

pub(super) fn measure(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let busy = ingress.get(&[NOVA_HOST_APP], ORDER).pop().context("no route to the busy workload")?;
    let quiet = ingress.get(&[NOVA], ORDER).pop().context("no route to the quiet workload")?;
    let quiet = Row { pattern: Pattern::FixedRate(CALLS_PER_SECOND), connections: CONNECTIONS, ..quiet };
    load::check_enforcement(&quiet)?;

    let mut table = Table::default();
    table.versions.insert(quiet.proxy.version.clone());

    let mut floods = FLOODS;
    for round in 1..=args.rounds() {
        for (name, request) in floods {
            eprintln!("  round {round}, {name}");
            let flood = busy.target.with_request(&busy.target.request.replace(&format!("GET {ORDER}"), request));
            table.record(name, None, &measure_beside(args, &quiet, &flood).context(name)?.values);
        }
        floods.reverse();
    }

    for (name, _) in FLOODS {
        table.compare(name, None, DOWNLOAD, Metric::P50Ms);
    }

    // The rate is fixed, and the CPU time is mostly the flood's.
    table.remove_column(Metric::PerSecond);
    table.remove_column(Metric::CpuUs);
    table.remove_column(Metric::ProxyUs);
    Ok(table)
}

fn measure_beside(args: &Args, row: &Row, flood: &Target) -> anyhow::Result<load::Sample> {
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let flooding = scope.spawn(|| block_on(try_join_all((0..CONNECTIONS).map(|_| transfer(flood, &is_done)))));
        let sample = load::measure(row, args.seconds);

        is_done.store(true, Ordering::Relaxed);
        flooding.join().map_err(|_| anyhow!("the flood's thread panicked"))??;
        sample
    })
}

/// Sends or receives one body until `is_done` is set. Fails if it ends earlier.
async fn transfer(target: &Target, is_done: &AtomicBool) -> anyhow::Result<()> {
    let is_upload = target.request.starts_with("POST");
    let target = if is_upload { target.with_header("transfer-encoding: chunked") } else { target.clone() };

    let mut stream = target.connect().await?;
    stream.write_all(target.request.as_bytes()).await?;
    stream.flush().await?;

    let tiny_chunks = b"1\r\nx\r\n".repeat(8192);
    let mut buffer = vec![0; 64 * 1024];
    while !is_done.load(Ordering::Relaxed) {
        if is_upload {
            with_timeout(async { Ok(stream.write_all(&tiny_chunks).await?) }).await?;
        } else {
            let len = with_timeout(async { Ok(stream.read(&mut buffer).await?) }).await?;
            ensure!(
                len > 0 && !buffer.starts_with(b"HTTP/1.1 4") && !buffer.starts_with(b"HTTP/1.1 5"),
                "the download failed"
            );
        }
    }

    Ok(())
}
