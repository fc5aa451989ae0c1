//! What a backup consists of.

use std::time::{SystemTime, UNIX_EPOCH};

use oci::Digest;
use serde::{Deserialize, Serialize};

use super::place::Place;
use crate::client::CommandError;
use crate::output;
use crate::placement_rules::RulesFile;

/// The format this version reads and writes.
const FORMAT: u32 = 1;
/// Where backups are.
pub(super) const BACKUPS: &str = "backups";
/// Where their blobs are.
pub(super) const BLOBS: &str = "blobs";
/// The largest `backup.json`: one that notes as many missing blobs as it may.
const SUMMARY_MAX_BYTES: u64 = 4 << 20;
/// Missing blobs that a backup notes. With more of them it is none.
pub(super) const MISSING_MAX: usize = 10_000;

/// What `backup.json` says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) format: u32,
    pub(super) id: String,
    pub(super) created_at_unix_ms: u64,
    pub(super) cluster_id: String,
    /// Everything through this entry is in it, and nothing behind.
    pub(super) log_index: u64,
    pub(super) blobs: u64,
    pub(super) blob_bytes: u64,
    pub(super) state: FileSummary,
    pub(super) blob_list: FileSummary,
    /// Blobs of the cluster of which no node had a copy.
    #[serde(default)]
    pub(super) missing: Vec<String>,
    /// The placement rules. They are not part of the state, so that a restore can check them first, or drop them.
    #[serde(default)]
    pub(super) rules: RulesFile,
    /// Absent before version 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) registry_id: Option<String>,
    /// The clusters that this one descends from, the parent last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ancestors: Vec<Ancestor>,
    /// Absent before version 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) secrets: Option<Secrets>,
}

/// The cluster secret that a restore needs, and what for. It reveals neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Secrets {
    /// Any one of them will do.
    pub(super) key_ids: Vec<String>,
    /// Stored passwords.
    pub(super) names: Vec<String>,
    /// The fingerprint of the CA that clients trust; empty if the cluster has none.
    pub(super) ca_sha256: String,
}

/// A cluster whose history its successors have through `log_index`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ancestor {
    pub(super) cluster_id: String,
    pub(super) log_index: u64,
    /// Its successor took over its bucket and lacks nothing, so it cannot have been a drill.
    #[serde(default)]
    pub(super) has_ended: bool,
}

/// A file of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileSummary {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

impl Summary {
    /// What there is to say before anything is copied.
    pub(super) fn new(cluster_id: String, log_index: u64) -> Summary {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        Summary {
            format: FORMAT,
            id: new_id(now_ms, rand::random()),
            created_at_unix_ms: now_ms,
            cluster_id,
            log_index,
            blobs: 0,
            blob_bytes: 0,
            state: FileSummary::default(),
            blob_list: FileSummary::default(),
            missing: Vec::new(),
            rules: RulesFile::default(),
            registry_id: None,
            ancestors: Vec::new(),
            secrets: None,
        }
    }

    /// Reads the summary of a backup; `None` when it is not complete, or not there at all.
    pub(super) async fn load(place: &Place, id: &str) -> Result<Option<Summary>, CommandError> {
        check_id(id)?;
        let path = summary_path(id);
        let Some(bytes) = place.read_small(&path, SUMMARY_MAX_BYTES).await? else {
            return Ok(None);
        };
        let damaged = |why: String| {
            CommandError::Refused(format!(
                "{path} is damaged: {why}; name another backup by its ID, or remove this one with `clusterctl backup delete {id} --from STORE`"
            ))
        };
        let Format { format } =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        if format != FORMAT {
            return Err(CommandError::Refused(format!(
                "backup {id} has unsupported format {format}; use the clusterctl version that created it"
            )));
        }
        let summary: Summary =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        match summary.id == id {
            true => Ok(Some(summary)),
            false => Err(damaged(format!("it belongs to backup {}", summary.id))),
        }
    }

    /// All complete backups. It never guesses past an unreadable one.
    pub(super) async fn load_all(place: &Place) -> Result<Vec<Summary>, CommandError> {
        let mut complete = Vec::new();
        for id in backup_ids(place).await? {
            complete.extend(Summary::load(place, &id).await?);
        }
        Ok(complete)
    }

    /// Makes the backup complete.
    pub(super) async fn save(&self, place: &Place) -> Result<(), CommandError> {
        let mut text = serde_json::to_vec_pretty(self)
            .map_err(|error| CommandError::Refused(error.to_string()))?;
        text.push(b'\n');
        let mut writer = place.writer(&summary_path(&self.id), 0);
        writer.write(&text).await?;
        writer.finish().await
    }
}

/// What a newer version says, too.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// `20261128T111021Z-0badcafe`: sorts by time.
fn new_id(now_ms: u64, random: u32) -> String {
    let moment = output::moment(now_ms);
    let moment: String = moment
        .chars()
        .filter_map(|character| match character {
            ' ' => Some('T'),
            digit => digit.is_ascii_digit().then_some(digit),
        })
        .collect();
    format!("{moment}Z-{random:08x}")
}

/// A name must not lead elsewhere.
fn check_id(id: &str) -> Result<(), CommandError> {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    match !id.is_empty() && id.len() <= 64 && id.bytes().all(is_part) {
        true => Ok(()),
        false => Err(CommandError::Usage(format!(
            "{id:?} is not a valid backup ID"
        ))),
    }
}

/// The IDs of all backups, complete or not, ascending.
pub(super) async fn backup_ids(place: &Place) -> Result<Vec<String>, CommandError> {
    place.live_folders(BACKUPS).await
}

pub(super) fn summary_path(id: &str) -> String {
    format!("{BACKUPS}/{id}/backup.json")
}

pub(super) fn state_path(id: &str) -> String {
    format!("{BACKUPS}/{id}/state")
}

pub(super) fn list_path(id: &str) -> String {
    format!("{BACKUPS}/{id}/blobs")
}

/// All that a backup has of its own, `backup.json` first.
pub(super) fn paths(id: &str) -> [String; 3] {
    [summary_path(id), list_path(id), state_path(id)]
}

/// The folder that a blob is in.
pub(super) fn blob_folder(digest: &Digest) -> String {
    let (algorithm, digits) = parts(digest);
    format!("{BLOBS}/{algorithm}/{}", &digits[..2])
}

pub(super) fn blob_path(digest: &Digest) -> String {
    format!("{}/{}", blob_folder(digest), blob_name(digest))
}

pub(super) fn blob_name(digest: &Digest) -> String {
    parts(digest).1
}

fn parts(digest: &Digest) -> (String, String) {
    let text = digest.to_string();
    let (algorithm, digits) = text.split_once(':').unwrap_or(("", &text));
    (algorithm.to_owned(), digits.to_owned())
}

/// A blob of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) digest: Digest,
    pub(super) size_bytes: u64,
}

impl Entry {
    /// Its line of the list.
    pub(super) fn line(&self) -> String {
        format!("{} {}\n", self.digest, self.size_bytes)
    }

    /// Reads a line of the list.
    pub(super) fn parse(line: &str) -> Option<Entry> {
        let (digest, size) = line.split_once(' ')?;
        Some(Entry {
            digest: Digest::parse(digest).ok()?,
            size_bytes: size.parse().ok()?,
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::assert_matches;

    use oci::Algorithm;

    use super::*;

    /// The blob with this content.
    pub(in super::super) fn entry(content: &str) -> Entry {
        Entry {
            digest: Digest::of(Algorithm::Sha256, content.as_bytes()),
            size_bytes: content.len() as u64,
        }
    }

    #[test]
    fn ids_sort_by_time_and_lead_nowhere() {
        let id = new_id(1_764_081_000_500, 0xbad);
        assert_eq!(id, "20251125T143000Z-00000bad");
        assert!(check_id(&id).is_ok());
        for bad in ["", "..", "a/b", "a b", &"x".repeat(65)] {
            assert_matches!(check_id(bad), Err(CommandError::Usage(_)), "{bad}");
        }
    }

    #[test]
    fn a_line_comes_back() {
        for algorithm in [Algorithm::Sha256, Algorithm::Sha512] {
            let entry = Entry {
                digest: Digest::of(algorithm, b"a"),
                size_bytes: 1,
            };
            assert_eq!(Entry::parse(entry.line().trim_end()), Some(entry));
        }
        for bad in ["", "sha256:aa 1", "x", "sha256:"] {
            assert_eq!(Entry::parse(bad), None);
        }
    }

    #[test]
    fn a_blob_is_found_by_its_digest() {
        let digest = Digest::of(Algorithm::Sha256, b"a");
        let digits = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";
        assert_eq!(blob_path(&digest), format!("blobs/sha256/ca/{digits}"));
    }

    #[tokio::test]
    async fn a_summary_comes_back_and_others_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let summary = Summary::new("c".into(), 9);
        assert_eq!(Summary::load(&place, &summary.id).await.unwrap(), None);
        summary.save(&place).await.unwrap();
        let loaded = Summary::load(&place, &summary.id).await.unwrap();
        assert_eq!(loaded, Some(summary.clone()));
        let file = directory.path().join(summary_path(&summary.id));
        let text = std::fs::read_to_string(&file).unwrap();
        for (from, to, why) in [
            ("\"format\": 1", "\"format\": 2", "has unsupported format 2"),
            (
                &summary.id[..8],
                "19700101",
                "it belongs to backup 19700101",
            ),
            ("{", "", "is damaged"),
        ] {
            std::fs::write(&file, text.replacen(from, to, 1)).unwrap();
            let refused = Summary::load(&place, &summary.id).await.unwrap_err();
            assert!(refused.to_string().contains(why), "{refused}");
        }
    }
}
