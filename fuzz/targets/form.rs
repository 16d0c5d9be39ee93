//! Form uploads.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::swift::form(data);
});
