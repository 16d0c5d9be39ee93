//! What an NBD server sends: the handshake and replies.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_service::nbd::fuzzing::client(data);
});
