//! A scriptable DNS server on real UDP and TCP sockets.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, AAAA, CNAME};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use nova_testkit::Shared;

/// A query received by the server.
#[derive(Clone)]
pub(crate) struct DnsQuery {
    /// Queried name, in lower case with the trailing dot.
    pub(crate) name: String,
    pub(crate) kind: RecordType,
    pub(crate) tcp: bool,
    /// Number of earlier queries.
    pub(crate) index: usize,
    message: Message,
}

pub(crate) struct DnsServer {
    queries: Shared<Vec<DnsQuery>>,
}

impl DnsServer {
    /// Listens on `address` and sends the packets that `handler` returns for each query.
    ///
    /// An empty list means no response. Over TCP, only the first packet is sent.
    pub(crate) fn start(address: &str, handler: impl Fn(&DnsQuery) -> Vec<Vec<u8>> + Send + Sync + 'static) -> Self {
        let udp = UdpSocket::bind(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        let tcp = TcpListener::bind(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        let queries: Shared<Vec<DnsQuery>> = Arc::default();
        let handler = Arc::new(handler);

        let log = Arc::clone(&queries);
        let udp_handler = Arc::clone(&handler);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((len, peer)) = udp.recv_from(&mut buffer) {
                let Some(query) = record_query(&log, &buffer[..len], false) else { continue };
                // Respond on this thread, so that the A and AAAA answers arrive close together.
                for packet in udp_handler(&query) {
                    let _ = udp.send_to(&packet, peer);
                }
            }
        });

        let log = Arc::clone(&queries);
        std::thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                let handler = Arc::clone(&handler);
                let log = Arc::clone(&log);
                std::thread::spawn(move || {
                    let mut length = [0; 2];
                    while stream.read_exact(&mut length).is_ok() {
                        let mut bytes = vec![0; usize::from(u16::from_be_bytes(length))];
                        let Ok(()) = stream.read_exact(&mut bytes) else { return };
                        let Some(query) = record_query(&log, &bytes, true) else { return };
                        for packet in handler(&query).into_iter().take(1) {
                            let length = u16::try_from(packet.len()).unwrap().to_be_bytes();
                            let _ = stream.write_all(&[&length[..], &packet].concat());
                        }
                    }
                });
            }
        });

        Self { queries }
    }

    pub(crate) fn queries(&self) -> Vec<DnsQuery> {
        self.queries.lock().unwrap().clone()
    }

    pub(crate) fn count(&self) -> usize {
        self.queries().len()
    }

    /// Returns the queried names in order.
    pub(crate) fn names(&self) -> Vec<String> {
        self.queries().into_iter().map(|query| query.name).collect()
    }
}

fn record_query(queries: &Mutex<Vec<DnsQuery>>, bytes: &[u8], tcp: bool) -> Option<DnsQuery> {
    let message = Message::from_vec(bytes).ok()?;
    let question = message.queries.first()?.clone();
    let mut queries = queries.lock().unwrap();
    let name = question.name().to_ascii().to_ascii_lowercase();

    // The resolver retransmits with the same ID after a third of a second. Do not count that as a new query.
    let is_same =
        |earlier: &&DnsQuery| earlier.name == name && earlier.kind == question.query_type() && earlier.tcp == tcp;
    let last = queries.iter().rev().find(is_same);
    if let Some(earlier) = last.filter(|earlier| earlier.message.metadata.id == message.metadata.id) {
        return Some(earlier.clone());
    }

    let query = DnsQuery { name, kind: question.query_type(), tcp, index: queries.len(), message };
    queries.push(query.clone());
    Some(query)
}

impl DnsQuery {
    /// Builds a response with these answer records.
    pub(crate) fn response_with(&self, records: Vec<Record>) -> Message {
        let mut message = Message::response(self.message.metadata.id, OpCode::Query);
        message.metadata.recursion_available = true;
        message.add_queries(self.message.queries.iter().cloned());
        message.add_answers(records);
        message
    }

    /// Encodes a response with those of `addresses` that match the query type.
    pub(crate) fn addresses(&self, ttl: u32, addresses: &[&str]) -> Vec<Vec<u8>> {
        let parsed = addresses.iter().map(|address| address.parse::<IpAddr>().unwrap());
        let matching = parsed.filter(|address| address.is_ipv4() == (self.kind == RecordType::A));
        encode(&self.response_with(matching.map(|address| address_record(&self.name, ttl, address)).collect()))
    }

    pub(crate) fn error_response(&self, code: ResponseCode) -> Vec<Vec<u8>> {
        let mut message = self.response_with(Vec::new());
        message.metadata.response_code = code;
        encode(&message)
    }
}

pub(crate) fn encode(message: &Message) -> Vec<Vec<u8>> {
    vec![message.to_vec().unwrap()]
}

fn parse_name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

pub(crate) fn address_record(owner: &str, ttl: u32, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(v4) => RData::A(A(v4)),
        IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
    };
    Record::from_rdata(parse_name(owner), ttl, data)
}

pub(crate) fn cname_record(owner: &str, target: &str) -> Record {
    Record::from_rdata(parse_name(owner), 60, RData::CNAME(CNAME(parse_name(target))))
}

pub(crate) fn delayed(delay: Duration, packets: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    std::thread::sleep(delay);
    packets
}
