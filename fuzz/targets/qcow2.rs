//! Inspection and conversion of a qcow2 image.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_image::fuzzing::qcow2(data);
});
