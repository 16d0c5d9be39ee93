//! `Forwarded` and `X-Forwarded-*`: one header value on each line.
#![no_main]

use http::{HeaderMap, HeaderValue};
use kodiak_listener::audit::browser;
use kodiak_listener::{HeaderFamily, Peer, TrustedProxies};

const NAMES: [&str; 6] =
    ["forwarded", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-port", "host"];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut headers = HeaderMap::new();
    for (line, name) in data.split(|byte| *byte == b'\n').zip(NAMES.iter().cycle()) {
        if let Ok(value) = HeaderValue::from_bytes(line) {
            headers.append(*name, value);
        }
    }
    browser::set_secret(b"secret");
    let claimed = HeaderValue::from_bytes(data).map(|value| (browser::HEADER.clone(), value));
    assert_eq!(browser::verify(&claimed.into_iter().collect()), None);
    let proxies = TrustedProxies::new(&["10.0.0.0/8".into()], HeaderFamily::Auto).unwrap();
    let peer = Peer::new(([10, 0, 0, 1], 1).into(), false, &proxies);
    let _ = peer.client(&mut headers.clone());
    // Whatever the client sent, a proxy that appends to one family decides the address.
    for (name, value) in [("forwarded", "for=192.0.2.1"), ("x-forwarded-for", "192.0.2.1")] {
        let mut headers = headers.clone();
        headers.append(name, HeaderValue::from_static(value));
        if let Ok(client) = peer.client(&mut headers) {
            assert_eq!(client.address.ip().to_string(), "192.0.2.1");
        }
    }
});
