//! Lists every kind of resource, and says whether it is backed up, what a restore does to it, and who may read it.
//!
//! This list decides which kinds a backup contains. `tests/tidy` fails if the list lacks a kind or differs from the
//! manual. The tests of the `admin` crate compare the list with the results of a real backup, restore, `get` and
//! `apply`.

/// The part of a backup in which resources of a given kind are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    /// Accounts, permissions and secrets.
    Access,
    /// Rules and other settings, with the state that belongs to them.
    Settings,
    /// Records of past activity, such as pull times and scan results.
    Records,
    /// The kind is not in backups, but is kept when a cluster is loaded from its bucket. The kind's name must start
    /// with `bucket`.
    BucketOnly,
    /// The kind is not included in backups.
    No,
}

/// The effect that restoring a backup has on a kind of resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// The resource is restored unchanged, and is active.
    Kept,
    /// The resource is restored unchanged, but is inactive until an operator resumes it.
    Paused,
    /// The resource is restored, and the restore adds an entry to it.
    Extended,
    /// The resource is absent from the restored cluster.
    Dropped,
}

/// Who may read the stored resources of a kind. A command that shows derived data, such as `scan show`, checks
/// permissions itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// The kind is internal. It appears neither in `clusterctl get` nor in the audit log.
    Cluster,
    /// Changes appear in the audit log, but `clusterctl get` does not list the kind.
    AuditLog,
    /// Changes appear in the audit log, and administrators can list the kind with `clusterctl get`.
    Admins,
    /// Like `Admins`, but owners can also list the resources that concern their own repositories.
    Owners,
}

/// One entry of [`KINDS`].
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// The name of the kind, equal to [`crate::resource::Kind::NAME`].
    pub name: &'static str,
    /// The part of a backup that holds the kind. It determines [`crate::resource::Kind::IN_BACKUPS`].
    pub backup: Backup,
    /// The effect of a restore on resources of this kind. This field only documents what the restore code does, and
    /// must be kept consistent with that code.
    pub restore: Restore,
    /// Who may read the kind. This must be consistent with `clusterctl get` and with
    /// [`crate::resource::Kind::IS_BOOKKEEPING`].
    pub readers: Readers,
    /// The phrase that describes the kind in the tables of `deploy/docs/backup.md` and `restore.md`. It must not
    /// contain a comma. Related kinds share a phrase.
    pub topic: &'static str,
}

impl Declaration {
    /// True if backups contain the kind.
    pub const fn is_in_backups(&self) -> bool {
        !matches!(self.backup, Backup::BucketOnly | Backup::No)
    }

    /// True if writing a resource of this kind creates no audit event.
    pub const fn is_bookkeeping(&self) -> bool {
        matches!(self.readers, Readers::Cluster)
    }
}

/// Returns the declaration of a kind, or `None` if the kind is defined by a test or another program.
pub(crate) const fn find(name: &str) -> Option<&'static Declaration> {
    let mut rest = KINDS;
    while let [first, others @ ..] = rest {
        if first.name.eq_ignore_ascii_case(name) {
            return Some(first);
        }
        rest = others;
    }
    None
}

const fn kind(
    name: &'static str,
    backup: Backup,
    restore: Restore,
    readers: Readers,
    topic: &'static str,
) -> Declaration {
    Declaration {
        name,
        backup,
        restore,
        readers,
        topic,
    }
}

/// All kinds, in the order of the manual.
#[rustfmt::skip]
pub const KINDS: &[Declaration] = &[
    kind("user", Backup::Access, Restore::Kept, Readers::Admins, "accounts with their password and token hashes"),
    kind("robot", Backup::Access, Restore::Kept, Readers::Owners, "accounts with their password and token hashes"),
    kind("token", Backup::Access, Restore::Kept, Readers::Admins, "accounts with their password and token hashes"),
    kind("sso-identity", Backup::Access, Restore::Kept, Readers::Admins, "single sign-on identities"),
    kind("sso-login", Backup::Access, Restore::Kept, Readers::Cluster, "single sign-on identities"),
    kind("disabled", Backup::Access, Restore::Kept, Readers::Admins, "disabled and locked accounts"),
    kind("user-lock", Backup::Access, Restore::Kept, Readers::Admins, "disabled and locked accounts"),
    kind("membership", Backup::Access, Restore::Kept, Readers::Admins, "groups"),
    kind("grant", Backup::Access, Restore::Kept, Readers::Owners, "grants"),
    kind("password-policy", Backup::Access, Restore::Kept, Readers::Admins, "the password policy"),
    kind("auth", Backup::Access, Restore::Kept, Readers::AuditLog, "whether a login is required"),
    kind("trusted-key", Backup::Access, Restore::Kept, Readers::Admins, "trusted snapshot keys"),
    kind("secret", Backup::Access, Restore::Kept, Readers::AuditLog, "the encrypted stored secrets"),

    kind("immutable", Backup::Settings, Restore::Kept, Readers::Owners, "immutable tags"),
    kind("quota", Backup::Settings, Restore::Kept, Readers::Owners, "quotas"),
    kind("quota-usage", Backup::Settings, Restore::Kept, Readers::Cluster, "quotas"),
    kind("quota-blob", Backup::Settings, Restore::Kept, Readers::Cluster, "quotas"),
    // Retention rules are paused only by `argosy init --restore`, not by other ways of restoring.
    kind("retention", Backup::Settings, Restore::Paused, Readers::Owners, "retention rules"),
    kind("retention-pause", Backup::Settings, Restore::Kept, Readers::AuditLog, "retention rules"),
    kind("scan", Backup::Settings, Restore::Kept, Readers::Owners, "scan and signature rules"),
    kind("signature", Backup::Settings, Restore::Kept, Readers::Owners, "scan and signature rules"),
    kind("block", Backup::Settings, Restore::Kept, Readers::Owners, "blocked digests"),
    kind("imageset", Backup::Settings, Restore::Kept, Readers::Owners, "image sets"),
    kind("imageset-member", Backup::Settings, Restore::Kept, Readers::Cluster, "image sets"),
    kind("imageset-keep", Backup::Settings, Restore::Kept, Readers::Cluster, "image sets"),
    kind("imageset-origin", Backup::Settings, Restore::Kept, Readers::Cluster, "image sets"),
    kind("imageset-progress", Backup::Settings, Restore::Kept, Readers::Cluster, "image sets"),
    kind("description", Backup::Settings, Restore::Kept, Readers::AuditLog, "repository descriptions"),
    kind("readme", Backup::Settings, Restore::Kept, Readers::AuditLog, "repository descriptions"),
    kind("webhook", Backup::Settings, Restore::Kept, Readers::Owners, "webhooks with their positions"),
    kind("webhook-progress", Backup::Settings, Restore::Kept, Readers::Cluster, "webhooks with their positions"),
    kind("allowed-host", Backup::Settings, Restore::Kept, Readers::Owners, "allowed webhook hosts"),
    kind("upstream", Backup::Settings, Restore::Kept, Readers::Admins, "upstreams"),
    kind("sync", Backup::Settings, Restore::Paused, Readers::Admins, "sync rules"),
    kind("backup-schedule", Backup::Settings, Restore::Paused, Readers::AuditLog, "the backup schedule"),
    // A restore keeps the region names in routes, as it does in image sets and placement rules.
    kind("route", Backup::Settings, Restore::Kept, Readers::Admins, "routes"),
    kind("edge-policy", Backup::Settings, Restore::Kept, Readers::Admins, "how long edges may be absent"),
    kind("survival-goal", Backup::Settings, Restore::Kept, Readers::AuditLog, "the survival goal"),
    kind("autopilot", Backup::Settings, Restore::Kept, Readers::AuditLog, "autopilot's settings"),
    kind("setting", Backup::Settings, Restore::Kept, Readers::Admins, "cluster settings"),
    kind("shared-setting", Backup::Settings, Restore::Kept, Readers::AuditLog, "cluster settings"),
    kind("settings-progress", Backup::Settings, Restore::Kept, Readers::Cluster, "cluster settings"),
    kind("upgrade-hold", Backup::Settings, Restore::Kept, Readers::AuditLog, "an upgrade hold"),

    kind("pull", Backup::Records, Restore::Kept, Readers::Cluster, "pull times"),
    kind("cached-manifest", Backup::Records, Restore::Kept, Readers::Cluster, "pull times"),
    kind("clock-offset", Backup::Records, Restore::Kept, Readers::Cluster, "pull times"),
    kind("token-use", Backup::Records, Restore::Kept, Readers::Cluster, "when tokens were last used"),
    kind("pullers", Backup::Records, Restore::Kept, Readers::Cluster, "last pullers and last logins"),
    kind("last-login", Backup::Records, Restore::Kept, Readers::Cluster, "last pullers and last logins"),
    kind("figures", Backup::Records, Restore::Kept, Readers::Cluster, "daily figures"),
    kind("history-progress", Backup::Records, Restore::Kept, Readers::Cluster, "daily figures"),
    kind("commit", Backup::Records, Restore::Kept, Readers::Cluster, "the index of source commits"),
    kind("commit-progress", Backup::Records, Restore::Kept, Readers::Cluster, "the index of source commits"),
    kind("scan-result", Backup::Records, Restore::Kept, Readers::Cluster, "scan results and queued scans"),
    kind("scan-status", Backup::Records, Restore::Kept, Readers::Cluster, "scan results and queued scans"),
    kind("scan-database", Backup::Records, Restore::Kept, Readers::Cluster, "scan results and queued scans"),
    kind("scan-request", Backup::Records, Restore::Kept, Readers::Cluster, "scan results and queued scans"),
    kind("scan-expiry", Backup::Records, Restore::Kept, Readers::Cluster, "scan results and queued scans"),
    kind("release", Backup::Records, Restore::Kept, Readers::AuditLog, "releases"),
    kind("forgotten-tags", Backup::Records, Restore::Kept, Readers::Cluster, "how far tag history reaches"),
    kind("snapshot-export", Backup::Records, Restore::Kept, Readers::AuditLog, "past exports and imports"),
    kind("snapshot-state", Backup::Records, Restore::Kept, Readers::Cluster, "past exports and imports"),
    kind("snapshot-import", Backup::Records, Restore::Kept, Readers::AuditLog, "past exports and imports"),
    kind("selected-image", Backup::Records, Restore::Kept, Readers::Cluster, "past exports and imports"),
    kind("storage-import", Backup::Records, Restore::Kept, Readers::AuditLog, "past exports and imports"),
    kind("audit-retention", Backup::Records, Restore::Kept, Readers::AuditLog, "the audit log with its limits"),
    kind("kept-event", Backup::Records, Restore::Kept, Readers::Cluster, "the audit log with its limits"),
    kind("kept-chain", Backup::Records, Restore::Kept, Readers::Cluster, "the audit log with its limits"),
    kind("lineage", Backup::Records, Restore::Extended, Readers::Cluster, "the clusters that this one came from"),

    // A sync rule without a progress record is paused. Dropping the record keeps a restored or recovered cluster from
    // pushing old tags over newer ones.
    kind("sync-progress", Backup::No, Restore::Dropped, Readers::Cluster, "the progress of sync rules and scheduled backups"),
    kind("backup-progress", Backup::No, Restore::Dropped, Readers::Cluster, "the progress of sync rules and scheduled backups"),
    kind("sync-agreement", Backup::No, Restore::Dropped, Readers::Cluster, "the progress of sync rules and scheduled backups"),
    kind("pending-fill", Backup::No, Restore::Dropped, Readers::Cluster, "the progress of an earlier restore"),
    kind("absent-from-store", Backup::No, Restore::Dropped, Readers::Cluster, "the progress of an earlier restore"),
    kind("scan-attempt", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("scan-source", Backup::No, Restore::Dropped, Readers::AuditLog, "the state of the old nodes and regions"),
    kind("pulls-since", Backup::No, Restore::Dropped, Readers::Cluster, "since when pulls are recorded"),
    kind("logout", Backup::No, Restore::Dropped, Readers::AuditLog, "records of ended logins"),
    kind("user-removal", Backup::No, Restore::Dropped, Readers::AuditLog, "records of ended logins"),
    kind("acme-challenge", Backup::No, Restore::Dropped, Readers::AuditLog, "open ACME challenges"),
    kind("maintenance", Backup::No, Restore::Dropped, Readers::AuditLog, "maintenance mode"),
    kind("lost-regions", Backup::No, Restore::Dropped, Readers::AuditLog, "the state of the old nodes and regions"),
    kind("edge-absences", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("autopilot-node", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("node-settings", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("former-members", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("history-gaps", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("imageset-report", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),
    kind("admin-guard", Backup::No, Restore::Dropped, Readers::Cluster, "the state of the old nodes and regions"),

    kind("bucket", Backup::BucketOnly, Restore::Dropped, Readers::AuditLog, "the state of the bucket"),
    kind("bucket-node", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-upload", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-history", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-trash", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-object", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-damage", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-scrub", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-proof", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-reserve", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
    kind("bucket-versions", Backup::BucketOnly, Restore::Dropped, Readers::Cluster, "the state of the bucket"),
];
