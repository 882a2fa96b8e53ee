//! The HTTP requests that clients send.

use std::fs;
use std::path::Path;

use serde::Serialize;

/// A request, and the number of concurrent copies to send.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RequestSpec {
    pub(crate) name: String,
    pub(crate) method: &'static str,
    pub(crate) target: String,
    pub(crate) fields: Vec<(&'static str, &'static str)>,
    /// Path of the file that holds the body, or empty.
    pub(crate) body: String,
    /// Whether to send `Content-Length`.
    pub(crate) sized: bool,
    pub(crate) times: usize,
}

/// Body sizes around the buffer boundaries of the servers and the supervisor.
pub(crate) const SIZES: [usize; 8] = [0, 1, 4095, 4096, 4097, 65_535, 1 << 20, 10_000_000];
const QUICK_SIZES: [usize; 4] = [0, 1, 4097, 65_535];
/// Response framing variants that the origin servers support.
const FRAMINGS: [&str; 6] = ["plain", "length", "pieces", "trailers", "late-trailers", "close"];
const TE_TRAILERS: (&str, &str) = ("TE", "trailers");

/// Returns the requests for origin servers, and writes their bodies to `dir`.
pub(crate) fn for_origin(dir: &Path, quick: bool) -> Vec<RequestSpec> {
    let sizes: &[usize] = if quick { &QUICK_SIZES } else { &SIZES };
    let mut requests = Vec::new();
    for size in sizes {
        requests.extend(FRAMINGS.map(|framing| get(&format!("/bytes/{size}/{framing}")).with_header(TE_TRAILERS)));
        let file = dir.join(format!("body-{size}"));
        fs::write(&file, content(*size)).unwrap();

        for sized in [true, false] {
            let name = format!("upload {size}{}", if sized { "" } else { " without a length" });
            let body = file.display().to_string();
            requests.push(RequestSpec { name, method: "POST", body, sized, ..get("/seen/upload") });
        }
    }

    for status in [200, 204, 206, 299, 304, 400, 401, 404, 418, 429, 500, 503, 599] {
        requests.push(get(&format!("/status/{status}")));
    }

    requests.extend(["/fields", "/moved", "/gzip", "/file"].map(get));
    requests
        .extend(["/bytes/5000/length", "/fields", "/file", "/status/304"].map(|path| get(path).with_method("HEAD")));
    requests.push(get("/file").with_header(("Range", "bytes=10-99")));
    requests.push(get("/file").with_header(("Range", "bytes=-7")));
    requests.push(get("/file").with_header(("Range", "bytes=99999-")));
    requests.push(get("/file").with_header(("If-None-Match", "\"1\"")));

    let targets = [
        "/seen",
        "/seen/%7Euser/caf%C3%A9/a%20b",
        "/seen/a;v=1/b,c/(d)/e'f/$g&h=i@j:k+l!m*n",
        "/seen/a%2Fb",
        "/seen/?q=a|b^c&d=%2F..%2f&e=%zz&&=",
        "/seen/a%7Cb%5Ec?x",
        "/seen?",
        "/seen?url=http://a.test/?b=/../c",
    ];

    requests.extend(targets.map(get));
    requests.extend(["PUT", "PATCH", "DELETE", "OPTIONS"].map(|method| get("/seen/method").with_method(method)));
    requests.extend(bursts("/bytes/4097/plain", quick));

    // Must be last. Python's `http.client` treats a 103 as the final response, with or without a proxy, and may then
    // read the real one as the response to its next request.
    requests.push(get("/early"));
    requests
}

/// Returns the requests for static file servers.
pub(crate) fn for_file_server(quick: bool) -> Vec<RequestSpec> {
    let sizes: &[usize] = if quick { &QUICK_SIZES } else { &SIZES };
    let mut requests: Vec<RequestSpec> = sizes.iter().map(|size| get(&format!("/{size}.bin"))).collect();

    let targets = [
        "/style.css",
        "/subdir",
        "/subdir/",
        "/moved",
        "/nothing",
        "/with%20space%2Bplus,(and)%20more~.bin",
        "/with%20space+plus,(and)%20more~.bin?v=1&w=/",
    ];

    requests.extend(targets.map(get));
    requests.extend(["/65535.bin", "/style.css", "/nothing", "/moved"].map(|path| get(path).with_method("HEAD")));
    requests.extend(["POST", "PUT", "DELETE", "OPTIONS"].map(|method| get("/subdir/index.html").with_method(method)));

    let headers = [
        ("Range", "bytes=10-99"),
        ("Range", "bytes=-7"),
        ("Range", "bytes=99999999-"),
        ("If-Modified-Since", "Tue, 14 Nov 2023 22:13:20 GMT"),
        ("If-Unmodified-Since", "Tue, 14 Nov 2000 22:13:20 GMT"),
        ("Accept-Encoding", "gzip"),
    ];

    requests.extend(headers.map(|header| get("/65535.bin").with_header(header)));
    requests.push(get("/style.css").with_header(("Accept-Encoding", "gzip")));
    requests.extend(bursts("/4097.bin", quick));
    requests
}

fn bursts(target: &'static str, quick: bool) -> impl Iterator<Item = RequestSpec> {
    let counts: &[usize] = if quick { &[32] } else { &[32, 200] };
    counts.iter().map(move |count| RequestSpec {
        times: *count,
        name: format!("{count} concurrent, {target}"),
        ..get(target)
    })
}

/// Returns the deterministic content of a body of `size` bytes.
pub(crate) fn content(size: usize) -> Vec<u8> {
    (0..251).cycle().take(size).collect()
}

fn get(target: &str) -> RequestSpec {
    let target = target.to_owned();
    let method = "GET";
    RequestSpec { name: target.clone(), method, target, fields: Vec::new(), body: String::new(), sized: true, times: 1 }
}

impl RequestSpec {
    fn with_method(self, method: &'static str) -> Self {
        Self { name: format!("{method} {}", self.name), method, ..self }
    }

    fn with_header(mut self, header: (&'static str, &'static str)) -> Self {
        if header != TE_TRAILERS {
            self.name = format!("{} {}: {}", self.name, header.0, header.1);
        }
        self.fields.push(header);
        self
    }
}
