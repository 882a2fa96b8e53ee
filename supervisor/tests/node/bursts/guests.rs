//! Calls of one guest, through its relay: to another workload of the node, and to the outside in every way that there is.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::calls::{Answer, ask, ask_on, echo};
use super::crowd::{MANY, all};
use super::stage::{Stage, accept, answer, forever, give_back};

const GET: &str = "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n";

fn served() -> Answer {
    (200, "/v1/orders/1".to_owned())
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_thousand_calls_of_one_guest_to_another_workload_are_all_served() {
    let stage = Stage::start();
    let proxy = stage.proxy();
    // The relay carries 836 at a time.
    all("one call each", MANY, &served(), async |_, _| ask(&mut TcpStream::connect(proxy).await?, GET).await);
    // A pool of the app's keeps its connections, and the last ones must not wait for their end.
    all("kept open", MANY, &served(), async |_, together| {
        let mut tcp = TcpStream::connect(proxy).await?;
        let (answer, stays) = ask_on(&mut tcp, GET).await?;
        let _kept = stays.then_some(tcp);
        together.wait().await;
        Ok(answer)
    });
    stage.is_clean();
}

/// A host outside that answers requests at 8080 and gives back bytes at 5432.
fn outside(stage: &Stage) {
    let (tell, told) = mpsc::channel();
    let (http, bytes) = (stage.at(80, 8080), stage.at(80, 5432));
    forever(move || async move {
        let listen = async |address: SocketAddr| TcpListener::bind(address).await.expect("bound");
        let (http, bytes) = (listen(http).await, listen(bytes).await);
        tell.send(()).expect("somebody waits");
        tokio::join!(accept(http, answer), accept(bytes, give_back));
    });
    told.recv().expect("it listens");
}

async fn connect(proxy: SocketAddr) -> io::Result<TcpStream> {
    let mut tcp = TcpStream::connect(proxy).await?;
    let (status, why) = ask(&mut tcp, "CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n").await?;
    if status == 200 { Ok(tcp) } else { Err(io::Error::other(why)) }
}

async fn socks(proxy: SocketAddr) -> io::Result<TcpStream> {
    let mut tcp = TcpStream::connect(proxy).await?;
    tcp.write_all(&[5, 1, 0]).await?;
    tcp.read_exact(&mut [0; 2]).await?;
    let name = b"tcp.test";
    tcp.write_all(&[&[5, 1, 0, 3, 8][..], name, &5432_u16.to_be_bytes()].concat()).await?;
    let mut reply = [0; 10];
    tcp.read_exact(&mut reply).await?;
    if reply[1] == 0 { Ok(tcp) } else { Err(io::Error::other(format!("SOCKS5 says {}", reply[1]))) }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn a_thousand_calls_of_one_guest_to_the_outside_are_all_served_in_every_way() {
    let stage = Stage::start();
    outside(&stage);
    let proxy = stage.proxy();
    let get = "GET http://plain.test:8080/a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    let answered = (200, "/a".to_owned());
    all("absolute form", MANY, &answered, async |_, _| ask(&mut TcpStream::connect(proxy).await?, get).await);
    let said = "hello".to_owned();
    all("CONNECT", MANY, &said, async |_, _| echo(&mut connect(proxy).await?).await);
    all("SOCKS5", MANY, &said, async |_, _| echo(&mut socks(proxy).await?).await);
    let dependency = stage.at(12, 5432);
    all("dependency", MANY, &said, async |_, _| echo(&mut TcpStream::connect(dependency).await?).await);
    stage.is_clean();
}
