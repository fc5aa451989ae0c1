//! Finds the problems that would make a restore fail, before anything is written and without reading any blob.

use std::path::PathBuf;

use input::{counted, plural};
use serde_json::json;

use super::layout::Summary;
use super::place::Place;
use super::source::{Entries, Present};
use super::{RestoreArguments, descent, list, verify};
use crate::client::CommandError;
use crate::output;

/// Describes the node on which a backup will be restored, and the losses that the operator has agreed to.
#[derive(Default)]
pub(super) struct Target {
    /// The key IDs of the cluster secrets that are available for decrypting the backup's stored secrets.
    pub(super) key_ids: Vec<String>,
    pub(super) is_secret_given: bool,
    /// The files next to `--old-secret-file` that hold earlier cluster secrets, each with the key IDs of its secret.
    pub(super) earlier: Vec<(PathBuf, Vec<String>)>,
    /// True if the restore may proceed even though the backup's CA and stored passwords cannot be decrypted.
    pub(super) accepts_loss: bool,
    /// The node's region, which is checked against the backup's placement rules. `None` if the rules will not be
    /// restored.
    pub(super) region: Option<String>,
    pub(super) allows_missing: bool,
    /// True if the check runs for `argosy init`, so that messages name its flags instead of those of `backup restore`.
    pub(super) is_init: bool,
}

impl Target {
    fn opens(&self, backup: &Summary) -> bool {
        let mut ids = backup.secrets.iter().flat_map(|secrets| &secrets.key_ids);
        ids.any(|id| self.key_ids.contains(id))
    }

    /// Returns a hint that names the latest backup that the available secrets can decrypt, and says how to select it.
    fn alternative(&self, all: &[Summary]) -> Option<String> {
        let opened = all.iter().filter(|one| self.opens(one));
        let Summary {
            id,
            created_at_unix_ms,
            ..
        } = opened.max_by_key(|one| (one.log_index, &one.id))?;
        let how = if self.is_init {
            format!("pass --backup {id}")
        } else {
            "pass that ID in place of `latest`".to_owned()
        };
        Some(format!(
            "The latest backup that this secret can decrypt is {id}, created {} UTC; to restore \
             it, {how}",
            output::moment(*created_at_unix_ms)
        ))
    }

    /// Returns an error message if the restore must stop because no available cluster secret decrypts the backup.
    /// `others` lists the backups that may be suggested instead, and is empty if the operator named a backup.
    fn secret_problem(&self, backup: &Summary, others: &[Summary]) -> Option<String> {
        let (id, secrets) = (&backup.id, backup.secrets.as_ref()?);
        if self.opens(backup) || secrets.key_ids.is_empty() {
            return None;
        } else if let Some(alternative) = self.alternative(others) {
            return Some(format!(
                "the latest backup, {id}, needs another cluster secret, which can happen after a \
                 test restore or a rotation of the secret. {alternative}"
            ));
        }
        let authority = (!secrets.ca_sha256.is_empty()).then_some("the CA that clients trust");
        let lost = Vec::from_iter(
            authority
                .into_iter()
                .chain(secrets.names.iter().map(String::as_str)),
        );
        let cause = if self.is_secret_given {
            "--old-secret-file is not the secret that the cluster had when the backup was made"
        } else {
            "--old-secret-file is missing"
        };
        let opens = |ids: &[String]| ids.iter().any(|id| secrets.key_ids.contains(id));
        let file = match self.earlier.iter().find(|(_, ids)| opens(ids)) {
            Some((file, _)) => format!("that secret is in {}", file.display()),
            None => "`certs rotate` keeps earlier secrets as FILE.old-*".to_owned(),
        };
        let how = if self.is_init {
            "with --new-ca"
        } else {
            "by omitting --old-secret-file"
        };
        (!lost.is_empty() && !self.accepts_loss).then(|| {
            format!(
                "backup {id} was not restored, because {cause}. The following secrets would be \
                 lost: {}. Pass the cluster secret from the time of the backup ({file}), or accept \
                 the loss {how}",
                lost.join(", ")
            )
        })
    }

    fn rules_problem(&self, backup: &Summary) -> Option<String> {
        let region = self.region.as_deref().filter(|_| !self.allows_missing)?;
        let rules = backup.rules.rules.iter();
        let excluding = Vec::from_iter(rules.filter_map(|rule| rule.excluding(region)));
        let place = match region {
            "" => "has no region".to_owned(),
            _ => format!("is in the region {region}"),
        };
        let setting = if self.is_init {
            "--region"
        } else {
            "node.region"
        };
        (!excluding.is_empty()).then(|| {
            format!(
                "this node {place}, so the placement rules do not let it hold the blobs of {}. \
                 Restore on a node in an allowed region ({setting}), or pass \
                 --drop-placement-rules to restore without the rules. To keep the rules and skip \
                 those blobs, pass --allow-missing, and run `clusterctl backup fill` once \
                 a node in an allowed region has joined",
                excluding.join(", ")
            )
        })
    }

    /// Loads the backup `id`, which may be `latest`, and returns it with any problems concerning its secret or
    /// placement rules. `latest` fails if the store holds backups of unrelated or diverged clusters.
    pub(super) async fn choose(
        &self,
        place: &Place,
        id: &str,
    ) -> Result<(Summary, Vec<String>), CommandError> {
        let mut all = Vec::new();
        let backup = if id.eq_ignore_ascii_case("latest") {
            all = Summary::load_all(place).await?;
            self.latest(&all)?
        } else {
            verify::complete(place, id).await?
        };
        let problems = [
            self.secret_problem(&backup, &all),
            self.rules_problem(&backup),
        ];
        Ok((backup, problems.into_iter().flatten().collect()))
    }

    pub(super) fn latest(&self, all: &[Summary]) -> Result<Summary, CommandError> {
        match &descent::tips(all)[..] {
            [] => Err(CommandError::Refused(
                "the backup store has no complete backup; check the path. It must name the store \
                 itself, which is the folder that contains `backups` (or `argosy`, for a \
                 registry's bucket)"
                    .to_owned(),
            )),
            [only] => Ok((*only).clone()),
            several => {
                eprintln!("{}", list::choices(several));
                let how = if self.is_init {
                    "with --backup"
                } else {
                    "by its ID"
                };
                let alternative =
                    String::from_iter(self.alternative(all).map(|text| format!(". {text}")));
                Err(CommandError::Refused(format!(
                    "the latest backup is ambiguous, because this store holds backups of several \
                     clusters that are unrelated or have diverged; choose one of the backups \
                     listed above {how}{alternative}"
                )))
            }
        }
    }

    /// Verifies the backup's metadata files, and checks that the store has each of its blobs with the right size.
    /// Returns the problems found.
    pub(super) async fn blob_problems(
        &self,
        place: &Place,
        backup: &Summary,
    ) -> Result<Vec<String>, CommandError> {
        let (id, files) = (&backup.id, verify::file_problems(place, backup).await?);
        if !files.is_empty() {
            return Ok(vec![format!(
                "backup {id} is damaged: {}; name another backup by its ID",
                files.join("; ")
            )]);
        } else if self.allows_missing {
            return Ok(Vec::new());
        }
        let (mut entries, mut present) = (Entries::open(place, id).await?, Present::default());
        let (mut count, mut first) = (0, None);
        while let Some(entry) = entries.next().await? {
            let found = present.size(place, &entry).await?;
            let problem =
                match found.filter(|_| !backup.missing.contains(&entry.digest.to_string())) {
                    Some(bytes) if bytes == entry.size_bytes => continue,
                    Some(bytes) => format!("has {bytes} bytes instead of {}", entry.size_bytes),
                    None => "is missing".to_owned(),
                };
            count += 1;
            first.get_or_insert((entry.digest, problem));
        }
        let known = match backup.missing.len() {
            0 => String::new(),
            known => format!(" ({} lost before the backup)", plural(known, "was", "were")),
        };
        Ok(Vec::from_iter(first.map(|(digest, problem)| {
            format!(
                "backup {id} lacks {}{known}, and nothing was restored: blob {digest} {problem}; use \
                 --allow-missing to restore the rest",
                counted(count, "blob")
            )
        })))
    }
}

/// Runs the checks for `argosy init --restore`, and prints the backup's ID, size and problems as JSON for that command
/// to read.
pub(super) async fn for_init(arguments: &RestoreArguments) -> Result<(), CommandError> {
    let secret = arguments.old_secret.load()?;
    let target = Target {
        is_secret_given: secret.is_some(),
        earlier: arguments.old_secret.earlier(),
        key_ids: secret.map(|secret| secret.key_ids()).unwrap_or_default(),
        accepts_loss: arguments.new_ca,
        region: arguments
            .check_for
            .clone()
            .filter(|_| !arguments.drop_placement_rules),
        allows_missing: arguments.allow_missing,
        is_init: true,
    };
    let (mut id, mut blob_bytes, mut state_bytes, mut problems) = (None, 0, 0, Vec::new());
    let check = async {
        let (place, backup);
        place = Place::open(&arguments.from)?;
        (backup, problems) = target.choose(&place, &arguments.id).await?;
        problems.extend(target.blob_problems(&place, &backup).await?);
        (id, blob_bytes, state_bytes) = (Some(backup.id), backup.blob_bytes, backup.state.bytes);
        Ok::<_, CommandError>(())
    };
    let failure = check.await.err();
    problems.extend(failure.map(|error| error.to_string()));
    println!(
        "{:#}",
        json!({ "id": id, "blob_bytes": blob_bytes, "state_bytes": state_bytes, "problems": problems })
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::layout::Secrets;
    use super::*;

    fn backup(id: &str, log_index: u64, key: &str, has_authority: bool) -> Summary {
        Summary {
            id: id.to_owned(),
            secrets: Some(Secrets {
                key_ids: vec![key.to_owned()],
                ca_sha256: String::from_iter(has_authority.then_some("ca")),
                ..Secrets::default()
            }),
            ..Summary::new("cluster".to_owned(), log_index)
        }
    }

    #[test]
    fn another_secret_never_falls_back_silently() {
        for (key, has_authority, is_latest, accepts_loss, expected) in [
            ("drill", true, true, false, None),
            ("own", true, true, false, Some("--backup second")),
            ("own", false, true, true, Some("--backup second")),
            ("own", true, false, false, Some("--new-ca")),
            ("own", true, false, true, None),
            ("other", true, true, false, Some("--new-ca")),
            ("other", false, true, false, None),
        ] {
            let all = [
                ("first", 1, "own"),
                ("second", 2, "own"),
                ("third", 3, "drill"),
            ]
            .map(|(id, index, key)| backup(id, index, key, has_authority));
            let target = Target {
                key_ids: vec![key.to_owned()],
                accepts_loss,
                is_init: true,
                ..Target::default()
            };
            let problem = target.secret_problem(&all[2], if is_latest { &all } else { &[] });
            assert_eq!(problem.is_some(), expected.is_some(), "{key}: {problem:?}");
            assert!(
                problem
                    .unwrap_or_default()
                    .ends_with(expected.unwrap_or_default())
            );
        }
    }

    #[test]
    fn a_node_outside_a_rules_regions_is_refused() {
        let rules = "[[rule]]\nrepositories = 'eu/*'\nregions = ['eu']\n[[rule]]\nrepositories = '*'\ncopies = 3";
        let mut backup = backup("one", 1, "own", false);
        backup.rules = toml::from_str(rules).unwrap();
        for (region, is_refused) in [
            (Some("eu"), false),
            (Some("us"), true),
            (Some(""), true),
            (None, false),
        ] {
            let target = Target {
                region: region.map(str::to_owned),
                ..Target::default()
            };
            let problem = target.rules_problem(&backup);
            assert_eq!(
                problem.is_some_and(|text| text.contains("blobs of eu/* (eu).")),
                is_refused
            );
        }
    }
}
