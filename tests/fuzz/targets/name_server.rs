#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    landbridge_dns::fuzz::query(input);
});
