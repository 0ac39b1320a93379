//! The target `dhcp` of `e2e/fuzz`, for libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| fuzz::run("dhcp", input));
