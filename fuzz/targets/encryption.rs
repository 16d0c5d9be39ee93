//! The headers, configurations, stored envelopes and root key files of encryption at rest.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::s3::encryption(data);
});
