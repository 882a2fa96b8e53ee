//! The HTTP requests whose results are compared.

use std::fs;
use std::path::Path;

use crate::task::{RequestSpec, SIZES, TE_TRAILERS, content, get};

const QUICK_SIZES: [usize; 4] = [0, 1, 4097, 65_535];
/// Response framing variants that the origin servers support.
const FRAMINGS: [&str; 6] = ["plain", "length", "pieces", "trailers", "late-trailers", "close"];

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
