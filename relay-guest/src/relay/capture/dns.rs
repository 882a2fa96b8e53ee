//! Answers the app's DNS queries. Sans-io.
//!
//! Address queries are answered from the `NameTable`, without asking whether the name exists or is allowed: the
//! supervisor resolves it after it has allowed a connection. Only SRV and TXT queries leave the guest.
//!
//! A guest with real addresses first asks the supervisor whether the name or address belongs to the cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use nova_proto::guest::SyntheticRange;

use super::cluster::{CLUSTER_TTL, ClusterAnswer, ClusterCache};
use super::names::{NameTable, is_synthetic};

/// TTL of synthetic records, in seconds. Each new query marks the address as still in use.
const TTL: u32 = 60;
/// The UDP payload size advertised with EDNS (RFC 6891).
const EDNS_PAYLOAD_LEN: u16 = 4096;

/// The transport of a query, which limits the size of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The next step for a query.
#[derive(Debug)]
pub enum Resolution {
    /// Send this response to the app.
    Respond(Vec<u8>),
    /// Send this query to the supervisor, and pass the result to [`NameServer::complete`].
    Forward(Vec<u8>, Box<Response>),
}

/// A response that still lacks its answers.
#[derive(Debug)]
pub struct Response {
    message: Message,
    max_len: usize,
    /// The question, if the relay can answer it should the supervisor fail to.
    cluster_question: Option<Query>,
}

/// The records of a response, or its error code.
type Answers = Result<Vec<Record>, ResponseCode>;

/// The state from which queries are answered.
#[derive(Debug)]
pub struct NameServer {
    pub(super) names: NameTable,
    /// Set if the guest resolves cluster names.
    cluster: Option<ClusterCache>,
}

impl NameServer {
    pub fn new(real_addresses: bool, range: SyntheticRange) -> Self {
        Self { names: NameTable::new(range), cluster: real_addresses.then(ClusterCache::default) }
    }

    /// Decides how to answer `query`. Returns `None` if it is not a DNS query.
    pub fn resolve(&mut self, query: &[u8], transport: Transport, now: Instant) -> Option<Resolution> {
        let request =
            Message::from_vec(query).ok().filter(|query| query.metadata.message_type == MessageType::Query)?;
        let response = Response::new(&request, transport);

        let error = match &request.queries[..] {
            _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
            [question] if question.query_class != DNSClass::IN => ResponseCode::Refused,
            [question] => return self.resolve_question(question, response, now),
            _ => ResponseCode::FormErr,
        };
        Some(Resolution::Respond(response.encode(Err(error))))
    }

    /// Completes the response to a forwarded query. `upstream` is the supervisor's response, if there was one.
    pub fn complete(&mut self, response: Response, upstream: Option<&[u8]>, now: Instant) -> Vec<u8> {
        let Some(question) = &response.cluster_question else { return response.encode(upstream_answers(upstream)) };

        let answer = upstream.and_then(|bytes| ClusterAnswer::parse(bytes, question));
        if let Some(answer) = &answer
            && let Some(cache) = &mut self.cluster
        {
            cache.insert(question, answer.clone(), now);
        }

        let answers = self.records(question, answer.unwrap_or(ClusterAnswer::Outside), CLUSTER_TTL, now);
        response.encode(answers)
    }

    fn resolve_question(&mut self, question: &Query, mut response: Response, now: Instant) -> Option<Resolution> {
        let known = match &self.cluster {
            _ if matches!(question.query_type, RecordType::SRV | RecordType::TXT) => None,
            Some(cache) if may_be_in_cluster(question, self.names.range) => {
                response.cluster_question = Some(question.clone());
                cache.get(question, now)
            }
            _ => Some((ClusterAnswer::Outside, TTL)),
        };

        let Some((answer, ttl)) = known else {
            return Some(Resolution::Forward(upstream_query(question)?, Box::new(response)));
        };

        let answers = self.records(question, answer, ttl, now);
        Some(Resolution::Respond(response.encode(answers)))
    }

    fn records(&mut self, question: &Query, answer: ClusterAnswer, ttl: u32, now: Instant) -> Answers {
        let records = match answer {
            ClusterAnswer::Found(records) => records,
            ClusterAnswer::Missing => return Err(ResponseCode::NXDomain),
            ClusterAnswer::Outside => Vec::from_iter(synthesize(question, &mut self.names, now)?),
        };
        Ok(records.into_iter().map(|data| Record::from_rdata(question.name.clone(), ttl, data)).collect())
    }
}

fn may_be_in_cluster(question: &Query, range: SyntheticRange) -> bool {
    match question.query_type {
        RecordType::A => !question.name.is_localhost() && host_name(&question.name).is_some(),
        RecordType::PTR => reverse_address(&question.name).is_some_and(|address| !is_synthetic(address, range)),
        _ => false,
    }
}

/// Returns the supervisor's SRV or TXT records, or SERVFAIL without a response.
///
/// Only the answer section is kept. With the real addresses of SRV targets, the app would connect by address, which a
/// rule for the name does not allow.
fn upstream_answers(upstream: Option<&[u8]>) -> Answers {
    match upstream.and_then(|bytes| Message::from_vec(bytes).ok()) {
        Some(upstream) if upstream.metadata.response_code == ResponseCode::NoError => Ok(upstream.answers),
        Some(upstream) => Err(upstream.metadata.response_code),
        None => Err(ResponseCode::ServFail),
    }
}

/// Builds a query that has nothing of the app's but the question.
fn upstream_query(question: &Query) -> Option<Vec<u8>> {
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(question.name.to_lowercase(), question.query_type));
    query.to_vec().ok()
}

fn synthesize(question: &Query, names: &mut NameTable, now: Instant) -> Result<Option<RData>, ResponseCode> {
    match question.query_type {
        RecordType::A if question.name.is_localhost() => Ok(Some(RData::A(A(Ipv4Addr::LOCALHOST)))),
        RecordType::A => {
            let host = host_name(&question.name).ok_or(ResponseCode::NXDomain)?;
            Ok(Some(RData::A(A(names.address_of(&host, now).ok_or(ResponseCode::ServFail)?))))
        }
        RecordType::PTR => {
            let name = reverse_lookup(&question.name, names, now).ok_or(ResponseCode::NXDomain)?;
            Ok(Some(RData::PTR(PTR(name))))
        }
        // NXDOMAIN would also deny the A record, and musl would fail the whole lookup.
        _ => Ok(None),
    }
}

/// Returns `name` in lower case without the final dot, unless it is not a host name or could be read as an address.
fn host_name(name: &Name) -> Option<String> {
    let is_valid = name.iter().flatten().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    let is_numeric = name.iter().next_back()?.iter().all(u8::is_ascii_digit);
    let host = String::from_utf8(name.iter().collect::<Vec<_>>().join(&b'.')).ok()?;
    (is_valid && !is_numeric).then(|| host.to_ascii_lowercase())
}

fn reverse_lookup(name: &Name, names: &mut NameTable, now: Instant) -> Option<Name> {
    let address = reverse_address(name)?;
    Name::from_labels(names.name_of(address, now)?.split('.').map(str::as_bytes)).ok()
}

fn reverse_address(name: &Name) -> Option<Ipv4Addr> {
    let network = name.parse_arpa_name().ok().filter(|network| network.prefix_len() == 32)?;
    let IpAddr::V4(address) = network.addr() else { return None };
    Some(address)
}

impl Response {
    fn new(request: &Message, transport: Transport) -> Self {
        let mut message = Message::response(request.metadata.id, request.metadata.op_code);
        message.metadata = Metadata::response_from_request(&request.metadata);
        message.metadata.recursion_available = true;
        message.add_queries(request.queries.first().cloned());

        if request.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(EDNS_PAYLOAD_LEN);
            message.set_edns(edns);
        }

        let max_len = match transport {
            Transport::Udp => request.max_payload().min(EDNS_PAYLOAD_LEN),
            Transport::Tcp => u16::MAX,
        };
        Self { message, max_len: max_len.into(), cluster_question: None }
    }

    /// Returns whether the app gets a usable response even without the supervisor's.
    pub(super) fn has_fallback(&self) -> bool {
        self.cluster_question.is_some()
    }

    /// Encodes the response. If it is too long, sets TC instead of the answers, so that the app retries over TCP.
    fn encode(mut self, answers: Answers) -> Vec<u8> {
        match answers {
            Ok(answers) => self.message.answers = answers,
            Err(code) => self.message.metadata.response_code = code,
        }
        let complete = self.message.to_vec().ok().filter(|bytes| bytes.len() <= self.max_len);
        complete.or_else(|| self.message.truncate().to_vec().ok()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::TXT;

    use super::*;

    fn query(name: Name, kind: RecordType) -> Vec<u8> {
        Message::new(7, MessageType::Query, OpCode::Query).add_query(Query::query(name, kind)).to_vec().unwrap()
    }

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    /// Returns the response code and the answers of a query that must not leave the guest.
    fn ask(server: &mut NameServer, name: Name, kind: RecordType) -> (ResponseCode, String) {
        let resolution = server.resolve(&query(name.clone(), kind), Transport::Udp, Instant::now());
        let Some(Resolution::Respond(bytes)) = resolution else { panic!("{resolution:?}") };
        let response = Message::from_vec(&bytes).unwrap();
        assert!(response.metadata.id == 7 && response.metadata.recursion_available);
        assert!(response.queries[0].name.eq_case(&name), "clients that randomize case compare it");
        (response.metadata.response_code, response.answers.iter().map(|record| record.data.to_string()).collect())
    }

    #[test]
    fn answers_other_queries_in_guest() {
        let mut server = NameServer::new(false, SyntheticRange::default());
        for (text, kind, code, answer) in [
            ("Api.Test.", RecordType::A, ResponseCode::NoError, "198.18.0.1"),
            ("db.", RecordType::A, ResponseCode::NoError, "198.18.0.2"),
            ("aPI.tEST.", RecordType::A, ResponseCode::NoError, "198.18.0.1"),
            ("app.LocalHost.", RecordType::A, ResponseCode::NoError, "127.0.0.1"),
            ("api.test.", RecordType::AAAA, ResponseCode::NoError, ""),
            ("api.test.", RecordType::HTTPS, ResponseCode::NoError, ""),
            ("api.test.", RecordType::MX, ResponseCode::NoError, ""),
            ("1.0.18.198.in-addr.arpa.", RecordType::PTR, ResponseCode::NoError, "api.test."),
            ("3.0.18.198.in-addr.arpa.", RecordType::PTR, ResponseCode::NXDomain, ""),
            ("8.0.0.192.in-addr.arpa.", RecordType::PTR, ResponseCode::NXDomain, ""),
            ("10.0.0.1.", RecordType::A, ResponseCode::NXDomain, ""),
            (".", RecordType::A, ResponseCode::NXDomain, ""),
        ] {
            assert_eq!(ask(&mut server, name(text), kind), (code, answer.to_owned()), "{text} {kind}");
        }
    }

    #[test]
    fn rejects_delimiters_in_labels() {
        for label in ["a.b", "a:1", "a b", "a\n", "*", "é"] {
            let name = Name::from_labels([label.as_bytes(), b"test"]).unwrap();
            assert_eq!(
                ask(&mut NameServer::new(true, SyntheticRange::default()), name, RecordType::A).0,
                ResponseCode::NXDomain,
                "{label:?}"
            );
        }
    }

    /// Returns the app's response to a query that must reach the supervisor, which responds with `answer`.
    fn look_up(
        server: &mut NameServer,
        query: &[u8],
        answer: Result<Option<RData>, ResponseCode>,
        now: Instant,
    ) -> Message {
        let resolution = server.resolve(query, Transport::Udp, now);
        let Some(Resolution::Forward(_, response)) = resolution else { panic!("{resolution:?}") };

        let mut upstream = Message::response(0, OpCode::Query);
        match answer {
            Ok(data) => upstream.answers.extend(data.map(|data| Record::from_rdata(Name::root(), 5, data))),
            Err(code) => upstream.metadata.response_code = code,
        }
        Message::from_vec(&server.complete(*response, Some(&upstream.to_vec().unwrap()), now)).unwrap()
    }

    #[test]
    fn caches_cluster_answers() {
        let mut server = NameServer::new(true, SyntheticRange::default());
        let now = Instant::now();
        let address = RData::A(A::new(10, 0, 0, 7));
        let pointer = RData::PTR(PTR(name("db.")));

        for (text, kind, answer, code, expected) in [
            ("Db.", RecordType::A, Ok(Some(address)), ResponseCode::NoError, "10.0.0.7"),
            ("gone.", RecordType::A, Err(ResponseCode::NXDomain), ResponseCode::NXDomain, ""),
            ("api.test.", RecordType::A, Ok(None), ResponseCode::NoError, "198.18.0.1"),
            ("7.0.0.10.in-addr.arpa.", RecordType::PTR, Ok(Some(pointer)), ResponseCode::NoError, "db."),
            ("8.0.0.10.in-addr.arpa.", RecordType::PTR, Ok(None), ResponseCode::NXDomain, ""),
        ] {
            let query = query(name(text), kind);
            let response = look_up(&mut server, &query, answer, now);
            let data: String = response.answers.iter().map(|record| record.data.to_string()).collect();
            assert_eq!((response.metadata.response_code, data.as_str()), (code, expected), "{text}");

            let Some(Resolution::Respond(cached)) = server.resolve(&query, Transport::Udp, now) else {
                panic!("{text}")
            };
            assert_eq!(Message::from_vec(&cached).unwrap(), response);
        }

        assert_eq!(ask(&mut server, name("1.0.18.198.in-addr.arpa."), RecordType::PTR).1, "api.test.");
    }

    #[test]
    fn does_not_cache_failures() {
        let mut server = NameServer::new(true, SyntheticRange::default());
        for _ in 0..2 {
            let response =
                look_up(&mut server, &query(name("db."), RecordType::A), Err(ResponseCode::ServFail), Instant::now());
            assert_eq!(response.answers[0].data.to_string(), "198.18.0.1");
        }
    }

    /// Returns the app's response to a TXT query that the supervisor answers with `upstream`.
    fn forward(transport: Transport, upstream: Option<&[u8]>) -> Message {
        let query = query(name("Api.Test."), RecordType::TXT);
        let mut server = NameServer::new(false, SyntheticRange::default());
        let resolution = server.resolve(&query, transport, Instant::now());
        let Some(Resolution::Forward(_, response)) = resolution else { panic!("{resolution:?}") };
        Message::from_vec(&server.complete(*response, upstream, Instant::now())).unwrap()
    }

    #[test]
    fn truncates_long_answers_only_over_udp() {
        let record = |data| Record::from_rdata(name("api.test."), 5, data);
        let mut upstream = Message::response(0, OpCode::Query);
        upstream.add_answer(record(RData::TXT(TXT::try_new([[b'x'; 255]; 3].into_iter()).unwrap())));
        upstream.add_additional(record(RData::A(A::new(203, 0, 113, 9))));
        let bytes = upstream.to_vec().unwrap();
        let udp = forward(Transport::Udp, Some(&bytes));
        assert!(udp.metadata.truncation && udp.answers.is_empty());

        let tcp = forward(Transport::Tcp, Some(&bytes));
        assert!(!tcp.metadata.truncation && tcp.additionals.is_empty());
        assert_eq!((tcp.metadata.id, tcp.answers), (7, upstream.answers));
    }

    #[test]
    fn fails_without_valid_upstream_response() {
        for upstream in [None, Some(&b"junk"[..])] {
            assert_eq!(forward(Transport::Udp, upstream).metadata.response_code, ResponseCode::ServFail);
        }
    }
}
