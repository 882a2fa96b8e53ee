//! The dispatch of `AF_VSOCK` connections. Socket pairs stand in for them, so that these tests need no VM.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use nova_daemon::net::unix::UnixStream;
use nova_supervisor_config::{AuditConfig, Deployment, Mode, NodeConfig};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::endpoint::EndpointStage;
use crate::endpoint::port::OpenPort;
use crate::endpoint::table::tests::endpoint;
use crate::proxy::accept::Service;

/// Tells each guest the pod as which it is served.
struct IdentityService;

impl Service for IdentityService {
    async fn serve_inbound(self: Rc<Self>, _: Arc<Endpoint>, _: OpenPort, _: TcpStream, _: SocketAddr) {}

    async fn serve_outbound(
        self: Rc<Self>,
        admission: Admission,
        _: Duration,
        mut stream: UnixStream,
        _: Option<EgressSocket>,
    ) {
        stream.write_all(admission.endpoint().spec().pod_uid.as_str().as_bytes()).await.unwrap();
    }

    fn tick(&self) {}

    fn stopped(&self) {}
}

struct Fixture {
    registry: Arc<VsockRegistry>,
    workers: Workers,
    audit: Arc<AuditSink>,
}

impl Fixture {
    fn start() -> Self {
        let audit = AuditConfig {
            file: "/dev/null".into(),
            required: true,
            limits: nova_daemon::audit::LogLimits::default(),
            denials_per_second: 100,
            bytes_per_hour: None,
        };
        let node = NodeConfig {
            id: "node".to_owned(),
            mode: Mode::Production,
            instance: "a".to_owned(),
            slot: 0,
            dedicated: None,
            workers: 1,
            run_as: None,
            deployment: Deployment::Platform,
        };

        Self {
            registry: Arc::default(),
            workers: Workers::start(1, || Ok(IdentityService)).unwrap(),
            audit: AuditSink::open(&audit, &node).unwrap(),
        }
    }

    fn register(&self, pod: &str, cid: u32) -> VsockGuest {
        let endpoint = endpoint(pod, "10.0.0.1", cid);
        endpoint.advance(EndpointStage::Serving);

        let acceptor = EgressAcceptor {
            workers: self.workers.clone(),
            endpoint,
            audit: Arc::clone(&self.audit),
            policy: Arc::default(),
        };
        VsockGuest::register(&self.registry, cid, acceptor)
    }

    /// Connects from `cid`, and returns the pod as which the connection is served. It is empty if there is none.
    async fn identify(&self, cid: u32) -> String {
        let (guest, host) = Socket::pair(Domain::UNIX, Type::STREAM.nonblocking(), None).unwrap();
        self.registry.dispatch(cid, OwnedFd::from(host).into()).await;

        let mut guest = UnixStream::new(OwnedFd::from(guest).into()).unwrap();
        let mut pod = String::new();
        guest.read_to_string(&mut pod).await.unwrap();
        pod
    }
}

#[tokio::test]
async fn cid_selects_endpoint() {
    let fixture = Fixture::start();
    let _guests = [fixture.register("a", 3), fixture.register("b", 4)];

    for (cid, pod) in [(3, "a"), (4, "b"), (5, ""), (3, "a")] {
        assert_eq!(fixture.identify(cid).await, pod, "CID {cid}");
    }
}

#[tokio::test]
async fn reused_cid_has_new_owner() {
    let fixture = Fixture::start();
    let _other = fixture.register("other", 4);

    drop(fixture.register("a", 3));
    assert_eq!(fixture.identify(3).await, "");

    // An endpoint may still be draining when its CID is reused.
    let old = fixture.register("b", 3);
    let _new = fixture.register("c", 3);
    assert_eq!(fixture.identify(3).await, "c");

    drop(old);
    assert_eq!(fixture.identify(3).await, "c");
    assert_eq!(fixture.identify(4).await, "other");
}
