//! Measures what a change of ten addresses costs a supervisor, against the size of its address table.

use std::net::Ipv4Addr;
use std::time::Instant;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{AddressUpdate, Pod};
use nova_testkit::node::fake_agent::{FakeNodeAgent, Session, listed_pod, snapshot_with_addresses};
use serde_json::json;

use crate::bench::Args;
use crate::bench::table::{Metric, Table};
use crate::bench::testbed::Testbed;
use crate::lab::usage::{CpuTimer, memory_kb};

const UPDATES: u32 = 200;
const PODS_PER_UPDATE: u32 = 10;
const PODS_PER_PART: u32 = 1000;
/// One pod in this many belongs to the popular workload, and the others to workloads of ten replicas.
const POPULAR_SHARE: u32 = 20;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);

/// The pods that a row moves.
#[derive(Clone, Copy)]
enum Moved {
    Small,
    Popular,
}

/// The supervisor under test, and its control stream.
struct Supervisor {
    pids: Vec<u32>,
    session: Session,
    /// The number of pods in the table.
    size: u32,
    /// The number of addresses that have been used.
    addresses: u32,
}

pub(super) fn measure(args: &Args) -> anyhow::Result<Table> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _guard = runtime.enter();

    let mut testbed = Testbed::new(args)?;
    testbed.write_endpoints(&[])?;
    testbed.build_bundle(1, &json!({"rules": []}))?;
    let mut agent = FakeNodeAgent::start_at(testbed.dir().join("control.sock"));

    let mut table = Table::default();
    for size in [3000, 30_000, 150_000] {
        for round in 1..=args.rounds() {
            let nova = testbed.start_nova_with_agent("control.sock")?;
            eprintln!("  round {round}, {size} pods");

            let (session, _) = runtime.block_on(agent.accept());
            let mut supervisor = Supervisor { pids: nova.pids, session, size, addresses: size };
            runtime.block_on(supervisor.measure(&mut table))?;

            table.versions.insert(nova.version);
            testbed.reset()?;
        }
    }

    Ok(table)
}

impl Supervisor {
    async fn measure(&mut self, table: &mut Table) -> anyhow::Result<()> {
        self.apply(snapshot_with_addresses(Vec::new())).await;

        let started = Instant::now();
        self.send_table().await;
        let table_ms = started.elapsed().as_secs_f64() * 1e3;
        let rss_mib = memory_kb(&self.pids)? / 1024.0;

        for (name, moved) in [("small workload", Moved::Small), ("popular workload", Moved::Popular)] {
            let cpu = CpuTimer::start(&self.pids)?;
            for update in 0..UPDATES {
                self.move_pods(moved, update).await;
            }

            let cpu_us = cpu.seconds()? * 1e6 / f64::from(UPDATES);
            let values = [(Metric::CpuUs, cpu_us), (Metric::TableMs, table_ms), (Metric::RssMib, rss_mib)];
            table.record(name, Some(self.size), &values);
        }

        Ok(())
    }

    async fn send_table(&mut self) {
        for first in (0..self.size).step_by(PODS_PER_PART as usize) {
            let numbers = first..self.size.min(first + PODS_PER_PART);
            let part = AddressUpdate {
                begins_table: first == 0,
                ends_table: numbers.end == self.size,
                upsert_pods: numbers.map(|number| pod(number, number)).collect(),
                ..AddressUpdate::default()
            };
            self.apply(Op::Addresses(part)).await;
        }
    }

    /// Gives ten pods new addresses. Successive updates move different pods, which are in no CPU cache.
    async fn move_pods(&mut self, moved: Moved, update: u32) {
        let mut upsert_pods = Vec::new();
        for index in 0..PODS_PER_UPDATE {
            let number = match moved {
                Moved::Small => update * POPULAR_SHARE + 1 + index,
                Moved::Popular => (update * PODS_PER_UPDATE + index) * POPULAR_SHARE,
            };
            upsert_pods.push(pod(number % self.size, self.addresses));
            self.addresses += 1;
        }

        self.apply(Op::Addresses(AddressUpdate { upsert_pods, ..AddressUpdate::default() })).await;
    }

    async fn apply(&mut self, op: Op) {
        self.session.send(op).await;
        self.session.wait_for_applied().await;
    }
}

fn pod(number: u32, address: u32) -> Pod {
    let workload = if number.is_multiple_of(POPULAR_SHARE) {
        "shared/popular".to_owned()
    } else {
        let group = (number - 1) / 10;
        format!("team-{}/service-{}", group / 15, group % 15)
    };

    let ip = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + address);
    Pod { uid: format!("{number:036}"), ..listed_pod(&workload, &ip.to_string()) }
}
