//! Tar archives, with their PAX headers and sparse maps.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::swift::archive(data);
});
