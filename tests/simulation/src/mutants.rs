//! The names by which plans and the command line choose one of the product's deliberate bugs.

use metadata::mutant::Mutant;

/// Every mutant with its name. Each has a plan of the same name in `tests/simulation/mutants`.
pub const ALL: [(&str, Mutant); 12] = [
    ("unstored-copy", Mutant::UnstoredCopy),
    ("single-copy", Mutant::SingleCopy),
    ("revived-blob-deleted", Mutant::RevivedBlobDeleted),
    ("skipped-barrier", Mutant::SkippedBarrier),
    ("repair-ignores-rule", Mutant::RepairIgnoresRule),
    ("small-blobs-skipped", Mutant::SmallBlobsSkipped),
    ("health-ignores-peers", Mutant::HealthIgnoresPeers),
    ("unsynced-entries", Mutant::UnsyncedEntries),
    ("unchecked-chunks", Mutant::UncheckedChunks),
    (
        "failed-manifest-acknowledged",
        Mutant::FailedManifestAcknowledged,
    ),
    ("votes-ignore-zones", Mutant::VotesIgnoreZones),
    ("snapshot-drops-records", Mutant::SnapshotDropsRecords),
];

/// Returns the mutant with this name.
///
/// # Errors
/// Fails with the list of all names if there is no such mutant.
pub fn named(name: &str) -> anyhow::Result<Mutant> {
    let found = ALL.into_iter().find(|(known, _)| *known == name);
    found.map(|(_, mutant)| mutant).ok_or_else(|| {
        let names = ALL.map(|(name, _)| name).join(", ");
        anyhow::anyhow!("there is no mutant {name:?}; the mutants are {names}")
    })
}
