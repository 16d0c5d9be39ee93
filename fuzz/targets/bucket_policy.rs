//! Bucket policies, and requests for limited keys.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::s3::policy(data);
});
