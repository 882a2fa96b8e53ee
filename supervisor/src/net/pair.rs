//! Two instances that listen on the same addresses, and leave callers to the one that can serve them.
//!
//! Who serves the callers of an address holds a Unix socket in the run directory whose name says so. Who cannot serve them connects to the other one's, and lets go
//! of its own before. That connection ends with the socket, also when the other process is killed. So nobody counts on one that has
//! stopped listening itself: of two that fail at once, both go on answering.
//!
//! Calls of an app on the node come to a socket that both have, so who serves them says so in the same way. Here the other one only looks.
//! The same holds for who has the credentials of an app.
//!
//! Where no node agent says how many instances there are, those that read one file of endpoints are connected for as long as both live.

use std::convert::Infallible;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, StreamExt};
use nova_daemon::unix::{UnixListener, UnixStream};
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::run_dir::RunDir;
use super::slot::hashed;

/// Between two tries to take a name, and between two looks for the other instance.
const PAUSE: Duration = Duration::from_secs(1);

/// One of two instances that share a run directory.
#[derive(Debug, Clone)]
pub struct Pair {
    /// Its slot, 0 or 1.
    pub slot: u8,
    /// Where both have their sockets.
    pub run_dir: RunDir,
}

impl Pair {
    /// Tells the other instance that callers of `ip` are served here, for as long as the stream is there. It never says anything.
    #[must_use]
    pub fn serve(&self, ip: IpAddr) -> BoxStream<'static, bool> {
        stream::once(hold(self.name("serves", &ip, self.slot)).map(|never| match never {})).boxed()
    }

    /// Says whenever the other instance begins to serve the callers of `ip` (`true`), or ceases to.
    #[must_use]
    pub fn follow(&self, ip: IpAddr) -> BoxStream<'static, bool> {
        let name = self.name("serves", &ip, self.slot ^ 1);
        follow(move || find(name.clone()))
    }

    /// Says whenever the other instance that reads `file` comes (`true`) or goes. The second one calls the first one, so both know at once.
    #[must_use]
    pub fn follow_reader(&self, file: &Path) -> BoxStream<'static, bool> {
        let name = self.name("reads", &hashed(file.as_os_str().as_encoded_bytes()), 0);
        if self.slot == 0 { follow(move || be_found(name.clone())) } else { follow(move || find(name.clone())) }
    }

    /// Tells the other instance that calls of the app at `ip` are served here, for as long as this is awaited.
    pub async fn serve_calls(self, ip: IpAddr) -> Infallible {
        hold(self.name("calls", &ip, self.slot)).await
    }

    /// Whether the other instance serves calls of the app at `ip` now.
    pub async fn are_calls_served(&self, ip: IpAddr) -> bool {
        is_held(self.name("calls", &ip, self.slot ^ 1)).await
    }

    /// Tells the other instance that calls of the app at `ip` get their credentials here, for as long as this is awaited.
    pub async fn hold_credentials(self, ip: IpAddr) -> Infallible {
        hold(self.name("credentials", &ip, self.slot)).await
    }

    /// Whether calls of the app at `ip` get their credentials at the other instance now.
    pub async fn are_credentials_held(&self, ip: IpAddr) -> bool {
        is_held(self.name("credentials", &ip, self.slot ^ 1)).await
    }

    fn name(&self, what: &str, whose: &impl Display, slot: u8) -> Name {
        Name { path: self.run_dir.join(&format!("{what}-{whose}-{slot}")), _run_dir: self.run_dir.clone() }
    }
}

/// The path of a socket, and the open directory that keeps it valid.
#[derive(Clone)]
struct Name {
    path: PathBuf,
    _run_dir: RunDir,
}

/// A listener that removes its path when dropped.
struct Bound {
    listener: UnixListener,
    name: Name,
}

impl Bound {
    /// Replaces the socket of a killed process, and fails while the previous holder is alive.
    fn new(name: &Name) -> io::Result<Self> {
        // A live stream socket rejects a datagram socket with EPROTOTYPE, and never sees the attempt.
        let probe = UnixDatagram::unbound()?.connect(&name.path);
        if probe.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            std::fs::remove_file(&name.path)?;
        }
        Ok(Self { listener: UnixListener::bind(&name.path)?, name: name.clone() })
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.name.path);
    }
}

/// Says whenever `meet` has found the other instance (`true`), and when that one has gone.
fn follow<M>(meet: impl Fn() -> M + Send + 'static) -> BoxStream<'static, bool>
where
    M: Future<Output = UnixStream> + Send + 'static,
{
    let next = move |found: Option<UnixStream>| {
        let meeting = meet();
        async move {
            let Some(mut other) = found else { return Some((true, Some(meeting.await))) };
            // Nothing is ever sent, so this waits for the end.
            let _ = other.read(&mut [0]).await;
            Some((false, None))
        }
    };
    stream::unfold(None, next).boxed()
}

async fn hold(name: Name) -> Infallible {
    let mut other = None;
    loop {
        // Fails while the process before this one still ends.
        if let Ok(bound) = Bound::new(&name) {
            while let Ok(stream) = bound.listener.accept().await {
                // There is one other instance: when it comes again, it has let go of the connection before.
                drop(other.replace(stream));
            }
        }
        sleep(PAUSE).await;
    }
}

async fn is_held(name: Name) -> bool {
    UnixStream::connect(&name.path).await.is_ok()
}

async fn find(name: Name) -> UnixStream {
    loop {
        match UnixStream::connect(&name.path).await {
            Ok(stream) => return stream,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn be_found(name: Name) -> UnixStream {
    loop {
        if let Ok(bound) = Bound::new(&name)
            && let Ok(stream) = bound.listener.accept().await
        {
            return stream;
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn ip(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn pair(dir: &tempfile::TempDir, slot: u8) -> Pair {
        Pair { slot, run_dir: RunDir::open(&dir.path().join("run"), None).expect("created") }
    }

    #[tokio::test]
    async fn replaces_only_a_dead_socket() {
        let dir = tempfile::tempdir().expect("a directory");
        let name = pair(&dir, 0).name("serves", &"ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", 0);
        drop(UnixDatagram::bind(&name.path).expect("bound"));
        // A child that another test forks keeps the socket alive until its exec.
        let replaced = async {
            loop {
                match Bound::new(&name) {
                    Ok(bound) => return bound,
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        let live = tokio::time::timeout(PATIENCE, replaced).await.expect("replaced");
        assert!(Bound::new(&name).is_err() && is_held(name.clone()).await);
        drop(live);
        assert!(!name.path.exists());
    }

    async fn next(news: &mut BoxStream<'static, bool>) -> Option<bool> {
        tokio::time::timeout(PATIENCE, news.next()).await.expect("it says something")
    }

    #[tokio::test]
    async fn an_instance_hears_when_the_other_one_begins_and_ceases_to_serve_an_address() {
        let dir = tempfile::tempdir().expect("a directory");
        let (a, b) = (pair(&dir, 0), pair(&dir, 1));
        // Neither its own word counts nor one about another address.
        let (mut own, mut elsewhere) = (a.serve(ip(1)), b.serve(ip(2)));
        assert!(own.next().now_or_never().is_none() && elsewhere.next().now_or_never().is_none());
        let mut news = a.follow(ip(1));
        for _ in 0..2 {
            let mut word = b.serve(ip(1));
            tokio::select! {
                said = next(&mut news) => assert_eq!(said, Some(true)),
                _ = word.next() => panic!("it says nothing"),
            }
            drop(word);
            assert_eq!(next(&mut news).await, Some(false));
        }
    }

    #[tokio::test]
    async fn two_that_read_one_file_of_endpoints_see_each_other_come_and_go() {
        let dir = tempfile::tempdir().expect("a directory");
        let both = || [0, 1].map(|slot| pair(&dir, slot).follow_reader(Path::new("/endpoints.yaml")));
        let [mut a, mut b] = both();
        assert_eq!(tokio::join!(next(&mut a), next(&mut b)), (Some(true), Some(true)));
        drop(b);
        assert_eq!(next(&mut a).await, Some(false));
        let [_, mut b] = both();
        assert_eq!(tokio::join!(next(&mut a), next(&mut b)), (Some(true), Some(true)));
        drop(a);
        assert_eq!(next(&mut b).await, Some(false));
    }
}
