//! What an NBD client sends: the handshake and requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_service::nbd::fuzzing::server(data);
});
