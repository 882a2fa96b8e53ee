//! The lab's DNS server. It answers from a fixed table, returns NXDOMAIN for other names, and records every query with
//! its source.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::block_on;
use crate::records::Records;

const TTL: u32 = 5;

/// Arguments of `nova-lab dns`.
#[derive(clap::Args)]
pub struct Args {
    /// UDP and TCP listen address
    #[arg(long)]
    listen: SocketAddr,
    /// An A record to serve, as `<name>=<address>`
    #[arg(long = "record")]
    table: Vec<String>,
    /// File to which one JSON line is appended per query
    #[arg(long)]
    records: Option<PathBuf>,
}

struct Zone {
    table: HashMap<String, Vec<Ipv4Addr>>,
    records: Records,
}

/// Runs the server until the process is killed.
pub fn run(args: Args) -> anyhow::Result<()> {
    let mut table: HashMap<String, Vec<Ipv4Addr>> = HashMap::new();
    for entry in &args.table {
        let (name, address) = entry.split_once('=').context("expected <name>=<address>")?;
        table.entry(name.to_ascii_lowercase()).or_default().push(address.parse()?);
    }

    block_on(async move {
        let zone = std::rc::Rc::new(Zone { table, records: Records::with_file(args.records.as_deref())? });
        let udp = UdpSocket::bind(args.listen).await?;

        let tcp = TcpListener::bind(args.listen).await?;
        let mut buffer = [0; 4096];
        loop {
            tokio::select! {
                result = udp.recv_from(&mut buffer) => {
                    let (len, peer) = result?;
                    if let Some(response) = zone.respond(&buffer[..len], peer, "udp") {
                        let _ = udp.send_to(&response, peer).await;
                    }
                }
                result = tcp.accept() => {
                    let (stream, peer) = result?;
                    // The lab needs only one query per connection. Idle clients time out.
                    let _ = tokio::time::timeout(std::time::Duration::from_secs(2), serve_tcp(&zone, stream, peer)).await;
                }
            }
        }
    })
}

async fn serve_tcp(zone: &Zone, mut stream: TcpStream, peer: SocketAddr) -> anyhow::Result<()> {
    let mut request = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut request).await?;
    if let Some(response) = zone.respond(&request, peer, "tcp") {
        stream.write_u16(u16::try_from(response.len())?).await?;
        stream.write_all(&response).await?;
    }
    Ok(())
}

impl Zone {
    fn respond(&self, request: &[u8], peer: SocketAddr, transport: &str) -> Option<Vec<u8>> {
        let request = Message::from_vec(request).ok()?;
        let query = request.queries.first()?.clone();
        let name = query.name().to_ascii().trim_end_matches('.').to_ascii_lowercase();
        self.records.push(
            json!({"name": name, "type": query.query_type().to_string(), "peer": peer.ip().to_string(), "over": transport}),
        );
        let mut response = Message::response(request.metadata.id, OpCode::Query);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        response.metadata.recursion_available = true;
        response.metadata.authoritative = true;
        response.add_query(query.clone());

        match self.table.get(&name) {
            None => response.metadata.response_code = ResponseCode::NXDomain,
            Some(addresses) if query.query_type() == RecordType::A => {
                for address in addresses {
                    response.add_answer(Record::from_rdata(query.name().clone(), TTL, RData::A(A(*address))));
                }
            }
            Some(_) => {}
        }

        response.to_vec().ok()
    }
}
