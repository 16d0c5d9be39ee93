//! Identity and trust policies, session tokens, and the requests of STS and IAM.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kodiak_proxy::fuzzing::s3::iam(data);
});
