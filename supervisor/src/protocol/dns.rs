//! DNS queries from guests, and their responses (RFC 1035, RFC 2782).
//!
//! Only a [`Question`] is passed on to the resolver, so a guest cannot send data upstream in the ID, the flags, EDNS
//! options or the case of a name.

use std::net::IpAddr;

use hickory_resolver::proto::op::{Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, Name, Record, RecordType};
use nova_model::host::Host;

/// Maximum length of a query in bytes, which leaves room for EDNS padding (RFC 8467).
pub const MAX_QUERY_LEN: usize = 1024;
/// Maximum length of a service name, without its underscore (RFC 6335, section 5.1). Limits DNS exfiltration.
const MAX_SERVICE_LEN: usize = 15;
/// The labels that may follow a service name.
const PROTOCOL_LABELS: [&str; 4] = ["_tcp.", "_udp.", "_tls.", "_sctp."];

/// A well-formed query with one question.
#[derive(Debug)]
pub struct GuestQuery {
    metadata: Metadata,
    query: Query,
}

/// A question for SRV or TXT records, in canonical form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// The queried name.
    pub name: Host,
    /// The name without a leading `_service` or `_service._proto`.
    pub host: Host,
    /// SRV or TXT.
    pub record_type: RecordType,
}

/// A question that only the cluster's zone answers. It is never passed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressQuestion {
    /// The A records of a name.
    Forward(Host),
    /// The PTR records of an address.
    Reverse(IpAddr),
}

impl GuestQuery {
    /// Parses a message without its length prefix. Returns `None` unless it is a standard query with one question and
    /// no records other than OPT.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let message = Message::from_vec(Some(bytes).filter(|bytes| bytes.len() <= MAX_QUERY_LEN)?).ok()?;
        let metadata = message.metadata;
        let is_query = metadata.message_type == MessageType::Query && metadata.op_code == OpCode::Query;
        let has_records = message.all_sections().next().is_some();
        let [query] = <[Query; 1]>::try_from(message.queries).ok()?;
        (is_query && !has_records).then_some(Self { metadata, query })
    }

    /// Returns the question, or `None` unless it asks for the SRV or TXT records of a host name in class IN.
    pub fn question(&self) -> Option<Question> {
        let record_type = self.query.query_type;
        if self.query.query_class != DNSClass::IN || !matches!(record_type, RecordType::SRV | RecordType::TXT) {
            return None;
        }
        let name = parse_name(&self.query.name)?;
        let host = strip_service(name.as_str()).and_then(parse_host_name).unwrap_or_else(|| name.clone());
        Some(Question { name, host, record_type })
    }

    /// Returns the question, or `None` unless it asks for A or PTR records in class IN.
    pub fn address_question(&self) -> Option<AddressQuestion> {
        let name = &self.query.name;
        match (self.query.query_class, self.query.query_type) {
            (DNSClass::IN, RecordType::A) => parse_name(name).map(AddressQuestion::Forward),
            (DNSClass::IN, RecordType::PTR) => Some(AddressQuestion::Reverse(name.parse_arpa_name().ok()?.addr())),
            _ => None,
        }
    }

    /// Encodes a response with its length prefix (RFC 1035, section 4.2.2). Each of `answers` gets the queried name as
    /// its owner, so aliases are not disclosed.
    pub fn response(&self, code: ResponseCode, answers: Vec<Record>) -> Option<Vec<u8>> {
        let mut message = Message::error_msg(self.metadata.id, OpCode::Query, code);
        message.metadata.recursion_desired = self.metadata.recursion_desired;
        message.metadata.recursion_available = true;
        message.add_query(self.query.clone());
        let rename = |record: Record| Record::from_rdata(self.query.name.clone(), record.ttl, record.data);
        message.add_answers(answers.into_iter().map(rename));
        let bytes = message.to_vec().ok()?;
        Some([&u16::try_from(bytes.len()).ok()?.to_be_bytes()[..], &bytes].concat())
    }
}

fn parse_name(name: &Name) -> Option<Host> {
    // A dot within a label would change the name's structure in text form.
    let to_text = |label| std::str::from_utf8(label).ok().filter(|label| !label.contains('.'));
    parse_host_name(&name.iter().map(to_text).collect::<Option<Vec<_>>>()?.join("."))
}

fn parse_host_name(text: &str) -> Option<Host> {
    Host::parse(text).ok().filter(|host| host.address().is_none())
}

fn strip_service(name: &str) -> Option<&str> {
    let (service, rest) = name.strip_prefix('_')?.split_once('.')?;
    let host = PROTOCOL_LABELS.iter().find_map(|label| rest.strip_prefix(label)).unwrap_or(rest);
    (service.len() <= MAX_SERVICE_LEN).then_some(host)
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::rr::RData;
    use hickory_resolver::proto::rr::rdata::TXT;

    use super::*;

    fn query(labels: &[&str], record_type: RecordType) -> Message {
        let mut message = Message::query();
        message.add_query(Query::query(
            Name::from_labels(labels.iter().map(|label| label.as_bytes())).unwrap(),
            record_type,
        ));
        message
    }

    fn question(message: &Message) -> Option<Question> {
        GuestQuery::parse(&message.to_vec().unwrap()).unwrap().question()
    }

    #[test]
    fn strips_only_bounded_service_labels() {
        for (name, host) in [
            ("_MongoDB._tcp.db.Example.com", "db.example.com"),
            ("_grpc_config.example.com", "example.com"),
            ("_a._data.example.com", "_data.example.com"),
            ("_a._tcp._b._tcp.example.com", "_b._tcp.example.com"),
            ("_sixteen-bytes-xx._tcp.example.com", "_sixteen-bytes-xx._tcp.example.com"),
            ("a._tcp.example.com", "a._tcp.example.com"),
        ] {
            let question = question(&query(&name.split('.').collect::<Vec<_>>(), RecordType::SRV)).unwrap();
            assert_eq!((question.name.as_str(), question.host.as_str()), (&*name.to_ascii_lowercase(), host));
        }
    }

    #[test]
    fn rejects_other_questions() {
        assert_eq!(question(&query(&["example", "com"], RecordType::ANY)), None);
        for labels in [&["a.example", "com"][..], &["a b", "com"], &["10", "0", "0", "1"], &[]] {
            assert_eq!(question(&query(labels, RecordType::TXT)), None, "{labels:?}");
        }
        let mut chaos = query(&["version", "bind"], RecordType::TXT);
        chaos.queries[0].query_class = DNSClass::CH;
        assert_eq!(question(&chaos), None);
    }

    #[test]
    fn rejects_other_messages() {
        let changes: [fn(&mut Message); 4] = [
            |message| message.metadata.message_type = MessageType::Response,
            |message| message.metadata.op_code = OpCode::Notify,
            |message| message.queries.push(message.queries[0].clone()),
            |message| {
                message.additionals.push(Record::from_rdata(
                    Name::root(),
                    1,
                    RData::TXT(TXT::try_new([*b"x"].into_iter()).unwrap()),
                ))
            },
        ];
        for change in changes {
            let mut message = query(&["example", "com"], RecordType::TXT);
            change(&mut message);
            assert!(GuestQuery::parse(&message.to_vec().unwrap()).is_none(), "{message}");
        }
    }
}
