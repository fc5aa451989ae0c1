//! The libFuzzer entry point. `ARGOSY_FUZZ_TARGET` names the parser.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fuzz_tests::Target> = LazyLock::new(|| {
    let name = std::env::var("ARGOSY_FUZZ_TARGET").unwrap_or_default();
    fuzz_tests::target(&name).expect("ARGOSY_FUZZ_TARGET names a directory of tests/fuzz/seeds")
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
