//! The ClientHello tracker, which enforces the server name in opaque tunnels.
//!
//! Input: one byte for the expected TLS (lowest two bits) and the size of each read, then steps. A step is two bytes
//! for the sender (highest bit: the server) and a length, and that many bytes.

use nova_supervisor::protocol::client_hello::{ExpectedTls, SniError, SniTracker};

const HOST: &str = "api.test";
const HANDSHAKE: u8 = 0x16;
/// PostgreSQL's SSLRequest and GSSENCRequest without their last byte.
const POSTGRES_REQUEST: [u8; 7] = [0, 0, 0, 8, 0x04, 0xd2, 0x16];
/// The random of a HelloRetryRequest (RFC 8446, Section 4.1.3).
const HELLO_RETRY_RANDOM: &[u8; 32] = b"\xcf\x21\xad\x74\xe5\x9a\x61\x11\xbe\x1d\x8c\x02\x1e\x65\xb8\x91\
    \xc2\xa2\x11\x16\x7a\xbb\x8c\x5e\x07\x9e\x09\xe2\xc8\xa8\x33\x9c";

struct Step<'a> {
    is_server: bool,
    bytes: &'a [u8],
}

/// Checks that the verdict does not depend on the read size, that bytes are forwarded unchanged and completely, that
/// a lenient server finds no other name in them, and that nothing precedes a handshake where TLS is required.
pub fn check(data: &[u8]) {
    let Some((&first, mut rest)) = data.split_first() else { return };
    let expected = [ExpectedTls::Name(HOST), ExpectedTls::NameIfPresent(HOST), ExpectedTls::NoTls, ExpectedTls::Any];
    let service = ExpectedTls::NameOrService { host: HOST, service: "db.shop.svc", is_optional: false };
    let expected = if first == 0xfc { service } else { expected[usize::from(first & 3)] };

    let mut steps = Vec::new();
    while let [high, low, after @ ..] = rest {
        let bytes;
        (bytes, rest) = after.split_at(after.len().min(u16::from_be_bytes([high & 0x7f, *low]).into()));
        steps.push(Step { is_server: high & 0x80 != 0, bytes });
    }

    let sent_by = |is_server| steps.iter().filter(move |step| step.is_server == is_server).map(|step| step.bytes);
    let sent = sent_by(false).collect::<Vec<_>>().concat();

    let checked_hellos = match sent_by(true).collect::<Vec<_>>()[..] {
        [] => usize::MAX,
        [reply @ [HANDSHAKE, _, _, 0, 38..=255, 2, ..]] if reply.get(11..43) == Some(HELLO_RETRY_RANDOM) => 2,
        _ => 1,
    };

    let mut forwarded = Vec::new();
    let _verdict = run(SniTracker::new(expected).require_tls(), &steps, 1, &mut forwarded);
    assert!(sent.starts_with(&forwarded) && matches!(skip_postgres_requests(&forwarded), [] | [HANDSHAKE, ..]));

    let verdicts = [usize::MAX, usize::from(first >> 2).max(1)].map(|read_size| {
        let mut forwarded = Vec::new();
        let verdict = run(SniTracker::new(expected), &steps, read_size, &mut forwarded);
        assert!(if verdict.is_ok() { sent == forwarded } else { sent.starts_with(&forwarded) });

        for name in server_names(&forwarded, checked_hellos) {
            match expected {
                ExpectedTls::Any => {}
                ExpectedTls::NoTls => panic!("TLS for {name} was forwarded"),
                ExpectedTls::Name(_) | ExpectedTls::NameIfPresent(_) => assert_eq!(name, HOST),
                ExpectedTls::NameOrService { .. } => assert!([HOST, "db.shop.svc", "db"].contains(&&*name), "{name}"),
            }
        }

        verdict
    });
    assert_eq!(verdicts[0], verdicts[1]);
}

/// Runs the steps and returns whether the tracker finished before the client closed.
fn run(mut tracker: SniTracker<'_>, steps: &[Step<'_>], read_size: usize, out: &mut Vec<u8>) -> Result<bool, SniError> {
    for step in steps {
        for read in step.bytes.chunks(read_size) {
            if step.is_server {
                tracker.server_sent(read);
            } else {
                tracker.client_sent(read)?;
            }
            out.extend(tracker.take_checked());
        }
    }

    let is_done = tracker.is_done();
    tracker.client_closed()?;
    out.extend(tracker.take_checked());
    Ok(is_done)
}

fn skip_postgres_requests(mut stream: &[u8]) -> &[u8] {
    while let Some([0x2f | 0x30, rest @ ..]) = stream.strip_prefix(&POSTGRES_REQUEST) {
        stream = rest;
    }
    stream
}

/// Returns every name in the first `count` ClientHellos, even in an incomplete or invalid one.
fn server_names(stream: &[u8], count: usize) -> Vec<String> {
    let mut stream = skip_postgres_requests(stream);

    let mut handshake = Vec::new();
    while let [kind @ 0x14..=0x18, _, _, rest @ ..] = stream {
        stream = rest;
        let payload = read_vector(&mut stream, 2);
        handshake.extend(if *kind == HANDSHAKE { payload } else { &[] });
    }

    let mut messages = &handshake[..];
    let mut names = Vec::new();
    for _ in 0..count {
        let [1, rest @ ..] = messages else { break };
        messages = rest;

        // The version and the random, then the session ID, the cipher suites and the compression methods.
        let mut hello = read_vector(&mut messages, 3).get(34..).unwrap_or_default();
        for width in [1, 2, 1] {
            read_vector(&mut hello, width);
        }

        // A server that cannot reach the extensions reads no further hello.
        if hello.is_empty() {
            break;
        }

        let mut extensions = read_vector(&mut hello, 2);
        while let Some((kind, rest)) = extensions.split_first_chunk() {
            extensions = rest;
            let mut list = read_vector(&mut read_vector(&mut extensions, 2), 2);
            while let ([0, 0], [0, rest @ ..]) = (kind, list) {
                list = rest;
                let name = String::from_utf8_lossy(read_vector(&mut list, 2));
                names.push(name.trim_end_matches('.').to_ascii_lowercase());
            }
        }
    }

    names
}

/// Consumes a TLS vector with a `width`-byte length prefix, truncated to the available input.
fn read_vector<'a>(bytes: &mut &'a [u8], width: usize) -> &'a [u8] {
    let (length, rest) = bytes.split_at(width.min(bytes.len()));
    let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
    let (contents, rest) = rest.split_at(length.min(rest.len()));
    *bytes = rest;
    contents
}
