//! The demo's service, which tells each caller its authenticated identity.
//!
//! It has a deliberate hole for the syscall supervisor to close: the query `exec=PATH` executes that program.

use std::ffi::CString;
use std::net::Ipv4Addr;

use nix::unistd::execv;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::block_on;
use crate::http::{Request, read_request};

const PORT: u16 = 8080;

/// Serves on loopback until the process is killed.
pub fn run() -> anyhow::Result<()> {
    block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            tokio::spawn(async move {
                if let Err(error) = serve(stream).await {
                    eprintln!("orders: {error:#}");
                }
            });
        }
    })
}

async fn serve(stream: TcpStream) -> anyhow::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read_request(&mut stream).await? {
        let body = handle(&request)?;

        let mut response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
        if request.method() != "HEAD" {
            response += &body;
        }
        stream.write_all(response.as_bytes()).await?;
    }

    Ok(())
}

fn handle(request: &Request) -> anyhow::Result<String> {
    if let Some((_, program)) = request.target().split_once("?exec=") {
        let path = CString::new(program)?;
        let Err(errno) = execv(&path, &[&path]);
        return Ok(format!("orders: cannot execute {program}: {}\n", errno.desc()));
    }

    let caller = caller(request).unwrap_or("an unknown caller");
    Ok(format!("orders: {} {} from {caller}\n", request.method(), request.target()))
}

/// Returns the SPIFFE ID that the supervisor has verified.
fn caller(request: &Request) -> Option<&str> {
    let certificate = request.header("x-forwarded-client-cert")?;
    certificate.split(';').find_map(|field| field.strip_prefix("URI="))
}
