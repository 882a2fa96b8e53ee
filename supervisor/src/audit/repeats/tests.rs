use std::sync::Arc;

use nova_audit::{Detail, DetailCode, Direction, Reason, Verdict};
use nova_engine::input::{FilteredContent, Input, McpMessage};
use nova_engine::path::CanonicalPath;
use nova_model::host::Host;

use super::*;
use crate::endpoint::table::tests::spec;

const LINE_BYTES: usize = 600;

pub(in crate::audit) fn request(path: &str) -> AuditEvent {
    AuditEvent {
        decision_id: "a-1".into(),
        verdict: Verdict::Allow,
        reason: Reason::Rule,
        path: path.into(),
        status: Some(200),
        bytes_in: 100,
        input: Some(Arc::new(input(path))),
        ..AuditEvent::new(RecordKind::Request, Direction::Egress, &Arc::new(spec()))
    }
}

fn input(path: &str) -> Input {
    let path = CanonicalPath::parse(path.as_bytes()).unwrap();
    Input::egress_request("t/x", &Host::parse("a.test").unwrap(), 80, "GET", &path)
}

fn table_with(event: &AuditEvent, now: Instant) -> RepeatTable {
    let mut table = RepeatTable::default();
    table.remember(event, LINE_BYTES, now);
    table
}

#[test]
fn summary_has_exact_totals() {
    let now = Instant::now();
    let full = AuditEvent { src: "10.0.0.1:1".parse().ok(), ..request("/") };
    let mut table = table_with(&full, now);

    for bytes_in in [90, 120] {
        let repeat = AuditEvent { decision_id: "a-2".into(), src: "10.0.0.1:2".parse().ok(), bytes_in, ..full.clone() };
        assert!(table.try_absorb(&repeat, now));
    }
    assert!(table.take_due(now, false).is_empty());

    let summary = table.take_due(now + IDLE_DELAY, false).remove(0);
    assert_eq!(summary.count, Some(2));
    assert_eq!(summary.bytes_in, 210);
    assert_eq!(summary.src, "10.0.0.1:0".parse().ok());
    assert_eq!(summary.repeated.unwrap().decision_id, "a-1");
    assert!(table.take_due(now, true).is_empty());
}

#[test]
fn different_call_is_no_repeat() {
    let changes: &[fn(&mut AuditEvent)] = &[
        |event| event.input = Some(Arc::new(input("/").with_method_override(Some("DELETE")))),
        |event| event.status = Some(404),
        |event| event.close = Some(Reason::Reset),
        |event| event.revision = "node@2".into(),
        |event| event.rule = "other".into(),
        |event| Arc::make_mut(&mut event.endpoint).generation += 1,
        |event| event.peer = Some("dns:b.test".into()),
        |event| event.src = "10.0.0.2:1".parse().ok(),
        |event| event.dest.host = "b.test".into(),
        |event| event.dest.addr = "10.0.0.3:80".parse().ok(),
        |event| event.query = "TXT secret.a.test".into(),
        |event| event.intercepted = true,
        |event| event.header_bytes = 1,
        |event| event.query_bytes = 1,
        |event| event.bytes_in *= 2,
        |event| event.bytes_out = 1,
        |event| event.duration_us = 1_000_000,
    ];

    let now = Instant::now();
    let full = request("/");
    let mut table = table_with(&full, now);
    assert!(table.try_absorb(&request("/"), now));

    for change in changes {
        let mut event = full.clone();
        change(&mut event);
        assert!(!table.try_absorb(&event, now), "{event:?}");
    }
}

#[test]
fn never_summarizes_sensitive_calls() {
    let changes: &[fn(&mut AuditEvent)] = &[
        |event| event.credential = "key".into(),
        |event| event.additional_credentials = vec!["key".into()],
        |event| event.input = Some(Arc::new(input("/").with_mcp(&McpMessage::call("search")))),
        |event| event.input = Some(Arc::new(input("/").carrying(FilteredContent::AppCredential))),
        |event| event.verdict = Verdict::WouldDeny,
        |event| event.verdict = Verdict::Error,
        |event| event.detail = Some(Detail::Code(DetailCode::AppCredentialsRemoved)),
    ];

    let now = Instant::now();
    for change in changes {
        let mut event = request("/");
        change(&mut event);
        assert!(!table_with(&event, now).try_absorb(&event, now), "{event:?}");
    }
}

#[test]
fn renews_expired_record() {
    let start = Instant::now();
    let event = request("/");
    let mut table = table_with(&event, start);
    assert!(table.try_absorb(&event, start));

    let later = start + MAX_RECORD_AGE;
    assert!(!table.try_absorb(&event, later));
    table.remember(&event, LINE_BYTES, later);
    assert!(table.expects_repeat(Source::GUEST, "/"));
    assert!(table.try_absorb(&event, later));

    let end = later + MAX_RECORD_AGE;
    assert_eq!(table.take_due(end, false)[0].count, Some(2));
    table.take_due(end, false);
    assert!(table.is_empty() && table.expected.is_empty());
}

#[test]
fn full_record_ends_prediction() {
    let now = Instant::now();
    let event = request("/");
    let mut table = table_with(&event, now);
    assert!(!table.expects_repeat(Source::GUEST, "/"));

    assert!(table.try_absorb(&event, now));
    assert!(table.expects_repeat(Source::GUEST, "/"));

    table.remember(&AuditEvent { status: Some(500), ..event }, LINE_BYTES, now);
    assert!(!table.expects_repeat(Source::GUEST, "/"));
}

#[test]
fn repeat_table_is_bounded() {
    let now = Instant::now();
    let mut table = RepeatTable::default();

    let mut absorbed = 0;
    for number in 0..2000 {
        let event = request(&format!("/{number}"));
        table.remember(&event, LINE_BYTES, now);
        if number % 2 == 0 && table.try_absorb(&event, now) {
            absorbed += 1;
        }
    }

    assert_eq!(absorbed, MAX_TABLE_BYTES / LINE_BYTES, "repeated calls displace the others");
    assert_eq!(table.take_due(now, true).len(), absorbed, "eviction loses no count");
}

#[test]
fn counts_only_whole_streams() {
    let now = Instant::now();
    let open = AuditEvent { kind: RecordKind::Open, ..request("/") };
    let close = AuditEvent { kind: RecordKind::Close, follows_open: true, ..open.clone() };
    let mut table = table_with(&open, now);
    table.remember(&close, LINE_BYTES, now);

    assert!(table.try_absorb(&open, now));
    assert!(table.try_absorb(&close, now));
    assert_eq!(table.take_due(now, true)[0].count, Some(1));

    let reset = AuditEvent { close: Some(Reason::Reset), ..close.clone() };
    assert!(table.try_absorb(&open, now));
    assert!(!table.try_absorb(&reset, now));
    assert!(table.take_deferred_open(&reset).is_some());

    assert!(table.try_absorb(&open, now));
    assert_eq!(table.take_due(now + MAX_OPEN_DELAY, false)[0].kind, RecordKind::Open);
    assert!(!table.try_absorb(&close, now));
}

#[test]
fn deferred_opens_are_bounded() {
    let now = Instant::now();
    let mut open = AuditEvent { kind: RecordKind::Open, ..request("/") };
    let mut table = table_with(&open, now);

    for number in 0..=MAX_DEFERRED_OPENS {
        open.decision_id = number.to_string().into();
        assert_eq!(table.try_absorb(&open, now), number < MAX_DEFERRED_OPENS);
    }
}

#[test]
fn keeps_end_of_logged_request() {
    let now = Instant::now();
    let mut table = RepeatTable::default();
    table.remember(&request("/"), 500, now);

    assert!(table.try_absorb(&request("/"), now));
    assert!(!table.try_absorb(&AuditEvent { follows_open: true, ..request("/") }, now));
}
