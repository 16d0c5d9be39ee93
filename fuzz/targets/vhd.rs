//! Inspection and conversion of a VHD image.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_image::fuzzing::vhd(data);
});
