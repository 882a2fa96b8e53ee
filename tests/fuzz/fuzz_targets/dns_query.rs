//! Fuzzes DNS queries from guests. The name that goes upstream may add only short service labels to the host that
//! policy decides on, and a response must carry the query's ID.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::dns::GuestQuery;

fuzz_target!(|data: &[u8]| {
    let Some(query) = GuestQuery::parse(data) else { return };
    assert!(query.address_question().is_none() || query.question().is_none());

    if let Some(question) = query.question() {
        let prefix = question.name.as_str().strip_suffix(question.host.as_str()).expect("a suffix of the name");
        assert!(prefix.len() <= "_fifteen-bytes-x._sctp.".len(), "{question:?}");
        assert!(prefix.split_terminator('.').all(|label| label.starts_with('_')), "{question:?}");
    }
    if let Some(response) = query.response(Default::default(), Vec::new()) {
        assert_eq!(response[2..4], data[..2]);
    }
});
