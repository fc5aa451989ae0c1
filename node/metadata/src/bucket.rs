//! What the state records about object storage, from feature level 4 on. None of it is in backups.

use proto::resource::{BucketHistory, StreamedObject, TrashedObject};

macro_rules! kind {
    ($(#[$doc:meta])* $kind:ident($body:ty) = $name:literal) => {
        crate::plain_kind! {
            $(#[$doc])* pub $kind($body) = $name,
            const IS_BOOKKEEPING: bool = true;
            const IN_BACKUPS: bool = false;
            const FEATURE_LEVEL: u32 = crate::feature_level::GUARDS_LEVEL;
        }
    };
}

kind! {
    /// The heartbeats by which this history knows that the bucket is its own.
    History(BucketHistory) = "bucket-history"
}
kind! {
    /// Garbage that waits out the trash period, by key.
    Trash(TrashedObject) = "bucket-trash"
}
kind! {
    /// Objects whose keys have no digest, by ticket.
    Streamed(StreamedObject) = "bucket-object"
}
