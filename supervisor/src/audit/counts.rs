//! What is counted of each record when it ends, whether or not its line is written.

use std::fmt::Display;
use std::ops::AddAssign;

use nova_daemon::metrics::{Counts, Sheet};
use nova_engine::input::Direction;

use super::line::{Kind, Line, Verdict};
use crate::limits::memory;
use crate::reason::Reason;

/// Counts of all records that have ended.
#[derive(Default)]
pub(super) struct Ended(Counts<How, Sum>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct How {
    kind: Kind,
    direction: Direction,
    verdict: Verdict,
    reason: Reason,
}

#[derive(Clone, Copy, Default)]
struct Sum {
    records: u64,
    bytes_in: u64,
    bytes_out: u64,
}

impl AddAssign for Sum {
    fn add_assign(&mut self, more: Self) {
        self.records += more.records;
        self.bytes_in += more.bytes_in;
        self.bytes_out += more.bytes_out;
    }
}

impl Ended {
    pub(super) fn count(&self, line: &Line) {
        let how = How { kind: line.kind, direction: line.direction, verdict: line.verdict, reason: line.reason };
        let sum = Sum { records: 1, bytes_in: line.bytes_in, bytes_out: line.bytes_out };
        // The memory of the counts belongs to the thread, not to the connection.
        memory::uncharged(|| self.0.add(line.endpoint.workload.id.as_str(), how, sum));
    }

    /// Writes the counts of `known` workloads into `sheet`.
    pub(super) fn measure(&self, sheet: &mut Sheet, known: impl Fn(&str) -> bool) {
        for (workload, counts) in self.0.sum(known) {
            for (how, sum) in &counts {
                let Some((name, help)) = family(how.kind) else { continue };
                let (direction, verdict, reason) = (how.direction.as_str(), how.verdict.as_str(), how.reason.as_str());
                let labels: [(&str, &dyn Display); 4] =
                    [("workload", &workload), ("direction", &direction), ("verdict", &verdict), ("reason", &reason)];
                sheet.counter(name, help, &labels, sum.records);
            }
            for direction in [Direction::Ingress, Direction::Egress] {
                let mut all = Sum::default();
                counts.iter().filter(|(how, _)| how.direction == direction).for_each(|(_, sum)| all += *sum);
                let labels: [(&str, &dyn Display); 2] = [("workload", &workload), ("direction", &direction.as_str())];
                sheet.counter("nova_bytes_from_callers_total", "Payload that callers sent.", &labels, all.bytes_in);
                sheet.counter("nova_bytes_to_callers_total", "Payload that callers got.", &labels, all.bytes_out);
            }
        }
    }
}

fn family(kind: Kind) -> Option<(&'static str, &'static str)> {
    match kind {
        Kind::Connection => Some(("nova_connections_total", "Connections that have ended.")),
        Kind::Request => Some(("nova_requests_total", "HTTP requests and pings that have ended.")),
        Kind::Close => Some(("nova_streams_total", "Streams of bytes that were opened and have ended.")),
        // These lines end nothing that this process has served.
        Kind::Open | Kind::Lost | Kind::Summary => None,
    }
}
