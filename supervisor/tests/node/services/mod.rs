//! The address table and its Kubernetes Services, as a node agent sends them. The caller is `x` in the tenant `t`.

mod clients;
mod guards;
mod ingress_controllers;
mod mixed;
mod names;
mod probes;
mod removed;
mod rule_kinds;
mod settings;
mod table;
mod zone;

use std::io::Read;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{
    AddressUpdate, ClusterDomains, Endpoint, Pod, Service, ServiceAddress, ServiceBackend, Snapshot,
};
use nova_testkit::node::fake_agent::{FakeNodeAgent, Session};
use nova_testkit::upstream::tls::{TlsUpstream, server_tls_config};
use nova_testkit::{EndpointSource, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_X, wait_until};
use tokio::runtime::Runtime;

const RULES: &str = "
  - {id: x-to-b, tenant: t, from: {workload: x}, to: {workload: b, port: https}, http: {methods: [GET], paths: [/b]}}
  - {id: x-to-db, tenant: t, from: {workload: x}, to: {external: db.other.svc, port: 5432, addresses: [NET.0/24]}}
  - {id: x-to-range, tenant: t, from: {workload: x}, to: {cidr: NET.64/26, port: 7000}}
  - {id: x-to-one, tenant: t, from: {workload: x}, to: {cidr: NET.91/32, port: 7001}}
";
const ORDER: &str = "/v1/orders/1";

/// A node whose agent is the test.
struct Fixture {
    node: Node,
    session: Session,
    revision: u64,
    agent: FakeNodeAgent,
    runtime: Runtime,
}

impl Fixture {
    fn start(options: NodeOptions) -> Self {
        Self::start_with(options, |endpoints| Op::Snapshot(cluster_snapshot(endpoints)))
    }

    fn start_with(options: NodeOptions, snapshot: fn(Vec<Endpoint>) -> Op) -> Self {
        let node = Node::start_with(NodeOptions { source: EndpointSource::Test, ..options.with_rules(RULES) });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut agent = runtime.block_on(async { FakeNodeAgent::start_at(node.dir.path().join("novalet.sock")) });
        let (session, _) = runtime.block_on(agent.accept());

        let mut fixture = Self { node, session, revision: 0, agent, runtime };
        fixture.send(snapshot(fixture.node.endpoint_messages()));
        fixture.node.wait_serving(&["service-a", "b"]);
        wait_until("x can call out", || fixture.node.stage("x").is_some_and(|stage| stage != "waiting"));
        fixture
    }

    /// Sends `op` and waits until it has been applied.
    fn send(&mut self, op: Op) {
        self.revision += 1;
        self.runtime.block_on(async {
            self.session.send(op).await;
            while self.session.wait_for_applied().await < self.revision {}
        });
    }

    fn update(&mut self, update: AddressUpdate) {
        self.send(Op::Addresses(update));
    }

    fn upsert(&mut self, upsert: Vec<Service>) {
        self.update(AddressUpdate { upsert_services: upsert, ..AddressUpdate::default() });
    }

    /// Lists pods with the addresses `NET.N` and the labels `app=pod-N`. Without a `workload`, they are outside nova.
    fn add_pods(&mut self, tenant: &str, workload: &str, pods: &[u8]) {
        let pods = pods.iter().map(|n| Pod {
            uid: format!("{tenant}-{n}"),
            tenant: tenant.into(),
            workload_id: workload.into(),
            ips: vec![self.node.ip(*n)],
            labels: [("app".into(), format!("pod-{n}"))].into(),
            ..Pod::default()
        });

        self.update(AddressUpdate { upsert_pods: pods.collect(), ..AddressUpdate::default() });
    }

    /// Returns a backend that maps port 80 to the HTTP port. Its pod `pod-N` has the address `NET.N`.
    fn backend(&self, workload: &str, pods: &[u8]) -> ServiceBackend {
        let address =
            |n: &u8| ServiceAddress { ip: self.node.ip(*n), hostname: format!("pod-{n}"), ready: true, pod: true };
        let ports = [(80, HTTPS_PORT.into())].into();
        let addresses = pods.iter().map(address).collect();
        ServiceBackend { workload_id: workload.into(), ports, addresses, ..ServiceBackend::default() }
    }

    /// Starts a stand-in for a pod on another node.
    fn start_pod(&self, workload: &str, n: u8) -> TlsUpstream {
        TlsUpstream::start_ok(&self.node.addr(n, HTTPS_PORT), server_tls_config(&self.node.svid(workload), &[]))
    }

    /// Connects as the relay does for a captured flow. Returns `None` if that is refused.
    fn dial(&self, host: &str, port: u16) -> Option<GuestStream> {
        let mut link = self.node.connect_proxy(POD_X);
        link.send([5, 1, 0]);
        link.read_exact(&mut [0; 2]).unwrap();
        link.send([&[5, 1, 0, 3, u8::try_from(host.len()).unwrap()], host.as_bytes(), &port.to_be_bytes()].concat());
        let mut reply = [0; 10];
        link.read_exact(&mut reply).unwrap();
        (reply[1] == 0).then_some(link)
    }

    #[track_caller]
    fn get(&self, host: &str, port: u16, authority: &str, path: &str) -> u16 {
        get(&mut self.dial(host, port).unwrap_or_else(|| panic!("{host}:{port} was refused")), authority, path)
    }
}

fn cluster_snapshot(endpoints: Vec<Endpoint>) -> Snapshot {
    let cluster = ClusterDomains { domain: "k8s.test".into(), search_domains: vec!["node.test".into()] };
    Snapshot { endpoints, cluster: Some(cluster), ..Snapshot::default() }
}

fn get(link: &mut GuestStream, authority: &str, path: &str) -> u16 {
    link.round_trip(format!("GET {path} HTTP/1.1\r\nHost: {authority}\r\n\r\n")).status
}

fn service(name: &str, cluster_ip: Option<&str>, backends: Vec<ServiceBackend>) -> Service {
    let cluster_ips = cluster_ip.into_iter().map(str::to_owned).collect();
    Service { name: name.into(), cluster_ips, backends, ..Service::default() }
}

fn external_name(name: &str, host: &str) -> Service {
    Service { name: name.into(), external_name: host.into(), ..Service::default() }
}
