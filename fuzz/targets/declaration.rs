//! The file of `kodiak apply`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::s3::declaration(data);
});
