//! Measures the latency of the fsync calls that writes wait for.

use std::sync::LazyLock;

use runtime::metrics::Latency;

static FSYNC: LazyLock<Latency<1>> = LazyLock::new(|| {
    let help = "Time to sync the Raft log, the blob index or a blob file.";
    Latency::new("argosy_storage_fsync_duration_seconds", help, ["target"])
});

pub(crate) fn timed<T>(target: &'static str, sync: impl FnOnce() -> T) -> T {
    FSYNC.time([target], sync)
}
