//! Runs a real `nova-relay` over the Unix host link, with the test acting as both host and app. All I/O is blocking,
//! with a timeout.

pub(crate) mod process_guest;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_proto::guest::{Dependency, HostLink, IngressTarget, RelaySettings};
use nova_proto::hello::{HEADER_LEN, Hello, HelloKind, parse_header};
use nova_proto::ids::BootToken;
use nova_relay::relay::config::RelayConfig;
use nova_relay::relay::handover::RelayFds;
use nova_testkit::programs::KillOnDrop;
use nova_testkit::{TIMEOUT, free_port};
use tempfile::TempDir;

pub(crate) const TOKEN: [u8; 16] = [0xa5; 16];
pub(crate) const FIN: &[u8] = &[1, 0, 0];
pub(crate) const RST: &[u8] = &[2, 0, 0];

pub(crate) fn data_record(bytes: &[u8]) -> Vec<u8> {
    let len = u16::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[0, len[0], len[1]], bytes].concat()
}

/// Encodes `body` as data records followed by `end`.
pub(crate) fn encode_records(body: &[u8], end: &[u8]) -> Vec<u8> {
    body.chunks(60_000).flat_map(data_record).chain(end.iter().copied()).collect()
}

/// Reads data records up to FIN and returns their payload.
pub(crate) fn read_records(mut stream: impl Read) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let head = read_exact(&mut stream, 3);
        let [0, high, low] = head[..] else {
            assert_eq!(head, FIN);
            return body;
        };
        body.extend(read_exact(&mut stream, u16::from_be_bytes([high, low]).into()));
    }
}

pub(crate) fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

/// The host side of one supervisor instance.
pub(crate) struct Host {
    pub(crate) listener: UnixListener,
    presences: Vec<UnixStream>,
}

impl Host {
    /// Listens on `path`, for a guest that is started separately.
    pub(crate) fn bind(path: &Path) -> Self {
        Self { listener: UnixListener::bind(path).unwrap(), presences: Vec::new() }
    }

    /// Accepts the next connection other than a presence connection and reads its hello.
    pub(crate) fn accept(&mut self) -> (Hello, UnixStream) {
        loop {
            let (head, stream) = self.accept_bytes(HEADER_LEN);
            let head = parse_header(&head.try_into().unwrap()).unwrap();
            let hello = head.with_target(&read_exact(&stream, head.target_len)).unwrap();
            if hello.kind != HelloKind::Presence {
                return (hello, stream);
            }
            self.presences.push(stream);
        }
    }

    /// Accepts the next connection of any kind and reads `len` raw bytes.
    pub(crate) fn accept_bytes(&mut self, len: usize) -> (Vec<u8>, UnixStream) {
        let (stream, _) = self.listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        (read_exact(&stream, len), stream)
    }
}

pub(crate) struct Guest {
    pub(crate) config: RelayConfig,
    /// File descriptors that `nova-init` would normally pass to the relay.
    pub(crate) fds: RelayFds,
    /// The app's listener, configured as an ingress target.
    pub(crate) app: TcpListener,
    /// Whether to drop the relay's privileges as in a real guest, even if the test runs as root.
    pub(crate) is_confined: bool,
    dir: TempDir,
    relay: Option<KillOnDrop>,
}

impl Guest {
    /// Creates a guest without starting the relay. `configure` may modify the configuration.
    pub(crate) fn new(framed: bool, configure: impl FnOnce(&mut RelayConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let app = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let app_port = app.local_addr().unwrap().port();
        let settings = RelaySettings {
            any_port: false,
            loopback_ports: None,
            boot_token: BootToken(TOKEN),
            link: HostLink::Unix { dir: dir.path().to_owned() },
            host_ports: vec![15001],
            guest_port: 15080,
            framed,
            proxy_port: free_port(),
            ingress: vec![IngressTarget::Tcp(app_port), IngressTarget::Socket("app.sock".into())],
            socket_dir: dir.path().to_owned(),
            dependencies: vec![Dependency {
                host: "db.t.nova".into(),
                port: free_port(),
                guest_ip: Ipv4Addr::new(127, 0, 1, 1),
                socket: None,
            }],
            max_connections: 900,
            capture: false,
            real_addresses: false,
            synthetic_range: None,
        };
        let mut config = RelayConfig {
            settings,
            has_socket_volume: false,
            egress_sockets: Vec::new(),
            tun_source: None,
            workload_ip: None,
        };

        configure(&mut config);
        Self { config, fds: RelayFds::default(), app, is_confined: false, dir, relay: None }
    }

    pub(crate) fn host(&self, port: u32) -> Host {
        Host::bind(&self.path(&format!("host_{port}")))
    }

    /// Starts the relay and waits for its readiness message.
    pub(crate) fn start(&mut self) {
        let mut relay = self.spawn(Stdio::inherit());
        let line = first_line(&mut relay);
        self.relay = Some(KillOnDrop(relay));
        assert_eq!(line, "ready\n");
    }

    /// Runs a relay that is expected to fail at startup and returns its output.
    pub(crate) fn run_to_failure(&self) -> Output {
        self.spawn(Stdio::piped()).wait_with_output().unwrap()
    }

    fn spawn(&self, stderr: Stdio) -> Child {
        let (parent_end, child_end) = UnixStream::pair().unwrap();
        let program = env!("CARGO_BIN_EXE_nova-relay");
        let mut command = Command::new(if self.is_confined { process_guest::INIT } else { program });
        if self.is_confined {
            command.args(["exec", "--", program]);
        }

        let relay = command.stdin(OwnedFd::from(child_end)).stdout(Stdio::piped()).stderr(stderr).spawn().unwrap();

        // `command` holds a copy of the relay's end of the socket.
        drop(command);
        let config_json = serde_json::to_vec(&self.config).unwrap();
        self.fds.send(parent_end, &config_json).unwrap();
        relay
    }

    pub(crate) fn started(framed: bool) -> (Self, Host) {
        let mut guest = Self::new(framed, |_| ());
        let host = guest.host(15001);
        guest.start();
        (guest, host)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn dial_proxy(&self) -> TcpStream {
        self.dial_app_side(Ipv4Addr::LOCALHOST, self.config.settings.proxy_port)
    }

    pub(crate) fn dial_app_side(&self, ip: Ipv4Addr, port: u16) -> TcpStream {
        let stream = TcpStream::connect((ip, port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Connects from the host to the guest.
    pub(crate) fn dial(&self) -> UnixStream {
        self.dial_socket("guest_15080")
    }

    pub(crate) fn dial_socket(&self, name: &str) -> UnixStream {
        let stream = UnixStream::connect(self.path(name)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Connects from the host to `target` and returns the hello status byte along with the stream.
    pub(crate) fn dial_target(&self, kind: HelloKind, target: &str, token: [u8; 16]) -> (u8, UnixStream) {
        let mut stream = self.dial();
        let hello = Hello { kind, framing: self.config.settings.framing(), token, target: target.into() };
        stream.write_all(&hello.encode().unwrap()).unwrap();
        (read_exact(&stream, 1)[0], stream)
    }

    pub(crate) fn app_port(&self) -> u16 {
        self.app.local_addr().unwrap().port()
    }

    /// Opens an ingress connection and returns its host and app ends.
    pub(crate) fn ingress(&self) -> (UnixStream, TcpStream) {
        let (status, host) = self.dial_target(HelloKind::Tcp, &self.app_port().to_string(), TOKEN);
        assert_eq!(status, 0);
        let (app, _) = self.app.accept().unwrap();
        app.set_read_timeout(Some(TIMEOUT)).unwrap();
        (host, app)
    }

    /// Opens an egress connection and returns its app and host ends.
    pub(crate) fn egress(&self, host: &mut Host) -> (TcpStream, UnixStream) {
        let app = self.dial_proxy();
        (app, host.accept().1)
    }
}

pub(crate) fn read_to_end(mut stream: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).unwrap();
    bytes
}

pub(crate) fn read_exact(mut stream: impl Read, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

pub(crate) fn first_line(child: &mut Child) -> String {
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    line
}

pub(crate) fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
}
