#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    landbridge_kvstore_server::engine::fuzz::wal(input);
});
