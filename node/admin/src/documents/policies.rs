//! The document formats of immutability, quota, retention, scan and signature rules.

use std::time::{Duration, UNIX_EPOCH};

use ::policy::retention::{Retentions, UNTAGGED};
use ::policy::scan::{self, Scans};
use ::policy::signature::Signatures;
use access::Subject;
use input::show_duration;
use metadata::policy::{self, Immutables, QuotaUsages, Quotas};
use metadata::resource::{self, Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource::{
    AllowedFinding, ImmutableRule, Quota, RetentionRule, ScanRule, SignatureRule,
};
use serde_json::{Value, json};

use super::Described;
use super::fields::{Fields, Parsed, show_size, tag_pattern, unambiguous};
use crate::comparison::overruled;
use crate::plan::Warning;

/// The value of `every` that turns rescans off.
const NEVER: &str = "never";

fn nonzero(ms: u64) -> Option<String> {
    (ms > 0).then(|| show_duration(ms))
}

impl Described for Immutables {
    fn read(fields: &mut Fields) -> Parsed<(String, ImmutableRule)> {
        Ok((
            fields.repositories_and_tags()?,
            ImmutableRule {
                by_owner: fields.by_owner()?,
            },
        ))
    }

    fn write(name: &str, _: &ImmutableRule) -> Value {
        let (repositories, tags) = policy::patterns(name);
        json!({ "repositories": repositories, "tags": tags })
    }
}

impl Described for Quotas {
    fn read(fields: &mut Fields) -> Parsed<(String, Quota)> {
        let (name, limit) = (fields.repositories()?, fields.size("limit")?);
        Ok((
            name,
            Quota {
                limit_bytes: limit.ok_or_else(|| Invalid("limit is required".to_owned()))?,
            },
        ))
    }

    fn doubt(fields: &Fields) -> Option<Warning> {
        let limit = fields.0.get("limit")?;
        let bytes = limit
            .as_f64()
            .or_else(|| limit.as_str()?.trim().parse().ok())?;
        (bytes > 0.0).then(|| {
            Warning::Hint(format!(
                "has no unit, so its limit is {bytes} bytes; write a size such as 500GiB"
            ))
        })
    }

    fn write(name: &str, quota: &Quota) -> Value {
        json!({ "repositories": name, "limit": show_size(quota.limit_bytes) })
    }

    fn status(view: &dyn MetadataView, quota: &Stored<Quota>) -> Result<String, ViewError> {
        let usage = resource::get::<QuotaUsages>(view, &policy::quota_id(quota))?
            .map(|stored| stored.body)
            .unwrap_or_default();
        let used = bytesize::ByteSize(usage.used_bytes).display().iec();
        Ok(format!(
            "{used} used ({} bytes){}",
            usage.used_bytes,
            if !usage.is_counted {
                ", still counting"
            } else if policy::is_nearly_full(usage.used_bytes, quota.body.limit_bytes) {
                ", 90% or more of the limit"
            } else {
                ""
            }
        ))
    }
}

fn read_untagged(fields: &mut Fields, untagged_ms: u64) -> Parsed<(String, RetentionRule)> {
    let (repositories, by_owner) = (fields.repositories()?, fields.by_owner()?);
    let pulled_within_ms = fields.period("pulled_within")?;
    if untagged_ms == 0 {
        return Err(Invalid(
            "untagged: expected a duration above 0, such as 7d".to_owned(),
        ));
    } else if let Some(key) = fields.0.keys().next() {
        return Err(Invalid(format!(
            "{key:?} cannot be combined with untagged in one retention rule; write two separate \
             entries"
        )));
    }
    Ok((
        format!("{repositories} {UNTAGGED}"),
        RetentionRule {
            untagged_ms,
            by_owner,
            pulled_within_ms: pulled_within_ms.unwrap_or(0),
            ignores_pulls: pulled_within_ms == Some(0),
            ..RetentionRule::default()
        },
    ))
}

fn keeps_nothing(rule: &RetentionRule) -> bool {
    *rule
        == RetentionRule {
            by_owner: rule.by_owner,
            ignores_pulls: rule.ignores_pulls,
            ..RetentionRule::default()
        }
}

impl Described for Retentions {
    const WARNS_OF: &[&str] = &["keep_last", "pushed_within", "pulled_within", "keep_tags"];
    const OPTIONS: &[&str] = Self::WARNS_OF;

    fn name_of(fields: &mut Fields) -> Parsed<String> {
        if fields.0.contains_key("untagged") {
            return Ok(format!("{} {UNTAGGED}", fields.repositories()?));
        }
        fields.repositories_and_tags()
    }

    fn doubt(fields: &Fields) -> Option<Warning> {
        ["pushed_within", "pulled_within", "untagged"]
            .into_iter()
            .find_map(|key| fields.doubtful_period(key))
    }

    fn read(fields: &mut Fields) -> Parsed<(String, RetentionRule)> {
        if let Some(untagged_ms) = fields.period("untagged")? {
            return read_untagged(fields, untagged_ms);
        }
        let (name, keep_last) = (
            fields.repositories_and_tags()?,
            fields.parsed("keep_last", "a number", |text| text.parse().ok())?,
        );
        let pulled_within_ms = fields.period("pulled_within")?;
        let rule = RetentionRule {
            keep_last: keep_last.unwrap_or(0),
            untagged_ms: 0,
            by_owner: fields.by_owner()?,
            pushed_within_ms: fields.period("pushed_within")?.unwrap_or(0),
            pulled_within_ms: pulled_within_ms.unwrap_or(0),
            ignores_pulls: pulled_within_ms == Some(0),
            keep_tags: fields
                .list("keep_tags")?
                .into_iter()
                .map(|pattern| tag_pattern("keep_tags", pattern))
                .collect::<Parsed<_>>()?,
        };
        if keep_last.is_none() && keeps_nothing(&rule) && fields.0.is_empty() {
            return Err(Invalid(
                "the rule keeps nothing; set keep_last, pushed_within, pulled_within or keep_tags"
                    .to_owned(),
            ));
        }
        Ok((name, rule))
    }

    fn status(view: &dyn MetadataView, rule: &Stored<RetentionRule>) -> Result<String, ViewError> {
        Ok(overruled(view, &rule.name, rule.body.by_owner)?.unwrap_or_default())
    }

    fn write(name: &str, rule: &RetentionRule) -> Value {
        let (repositories, tags) = policy::patterns(name);
        json!({
            "repositories": repositories,
            "tags": (tags != UNTAGGED).then_some(tags),
            "untagged": nonzero(rule.untagged_ms).map(unambiguous),
            "keep_last": (rule.keep_last > 0 || keeps_nothing(rule)).then_some(rule.keep_last),
            "pushed_within": nonzero(rule.pushed_within_ms).map(unambiguous),
            "pulled_within": nonzero(rule.pulled_within_ms).map(unambiguous).or(rule.ignores_pulls.then(|| show_duration(0))),
            "keep_tags": rule.keep_tags,
        })
    }
}

/// Parses an allowed vulnerability with its expiry, written as `ID=TIME` or `ID=DATE`. A date means 00:00 UTC on that
/// day.
fn allowed(text: &str) -> Option<AllowedFinding> {
    let (id, until) = text
        .split_once('=')
        .filter(|(id, _)| (1..=128).contains(&id.trim().len()))?;
    let until = humantime::parse_rfc3339_weak(until.trim())
        .or_else(|_| humantime::parse_rfc3339_weak(&format!("{} 00:00:00", until.trim())));
    Some(AllowedFinding {
        id: id.trim().to_owned(),
        until_unix_ms: until.ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs() * 1000,
    })
}

/// Parses the `exempt` list. Each item is a subject, written as in a grant, or `external:NAME` for a client of the
/// external token server.
fn exempt(fields: &mut Fields) -> Parsed<Vec<String>> {
    let read = |text: String| match Subject::parse(&text) {
        _ if text.starts_with("external:") && !text.contains(char::is_control) => Ok(text),
        Ok(Subject::Anonymous) => Err(Invalid(
            "exempt: anonymous would exempt everybody".to_owned(),
        )),
        // Reject a name with a comma. The UI and `--exempt` split their input at commas, and would read such a name as
        // two subjects.
        Ok(_) if text.contains(',') => Err(Invalid(
            "exempt: a name with a comma cannot be exempt".to_owned(),
        )),
        Ok(subject) => Ok(subject.to_string()),
        Err(error) => Err(Invalid(format!("exempt: {error}"))),
    };
    fields.list("exempt")?.into_iter().map(read).collect()
}

impl Described for Scans {
    const WARNS_OF: &[&str] = &["block", "allow", "ignore_unfixed"];
    const OPTIONS: &[&str] = &["every", "block", "allow", "ignore_unfixed", "exempt"];

    fn read(fields: &mut Fields) -> Parsed<(String, ScanRule)> {
        let name = fields.repositories()?;
        let allow: Option<Vec<_>> = fields
            .list("allow")?
            .iter()
            .map(|text| allowed(text))
            .collect();
        let scans_once = fields
            .0
            .get("every")
            .and_then(Value::as_str)
            .is_some_and(|text| text.trim().eq_ignore_ascii_case(NEVER));
        if scans_once {
            fields.0.remove("every");
        }
        let rule = ScanRule {
            scans_once,
            interval_ms: fields.duration("every")?.unwrap_or(0),
            block: fields
                .parsed(
                    "block",
                    "unknown, low, medium, high or critical",
                    scan::parse_severity,
                )?
                .map(Into::into),
            allowed: allow.ok_or_else(|| {
                Invalid(
                    "allow: expected an ID with its expiry, such as CVE-2026-1234=2027-03-01"
                        .to_owned(),
                )
            })?,
            exempt: exempt(fields)?,
            by_owner: fields.by_owner()?,
            ignores_unfixed: fields.flag("ignore_unfixed")?.unwrap_or(false),
        };
        Ok((name, rule))
    }

    fn write(name: &str, rule: &ScanRule) -> Value {
        let allow = rule.allowed.iter().map(|one| {
            let until = humantime::format_rfc3339_seconds(
                UNIX_EPOCH + Duration::from_millis(one.until_unix_ms),
            );
            format!("{}={until}", one.id).replace("T00:00:00Z", "")
        });
        json!({ "repositories": name, "every": nonzero(rule.interval_ms).or(rule.scans_once.then(|| NEVER.to_owned())), "block": rule.block.map(scan::severity_name), "allow": Vec::from_iter(allow), "ignore_unfixed": rule.ignores_unfixed.then_some(true), "exempt": rule.exempt })
    }
}

impl Described for Signatures {
    const OPTIONS: &[&str] = &["keys", "required", "exempt"];

    fn name_of(fields: &mut Fields) -> Parsed<String> {
        fields.repositories()
    }

    fn read(fields: &mut Fields) -> Parsed<(String, SignatureRule)> {
        let name = fields.repositories()?;
        Ok((
            name,
            SignatureRule {
                keys_pem: fields.required("keys")?.replace('\r', ""),
                is_required: fields.flag("required")?.unwrap_or(false),
                exempt: exempt(fields)?,
                by_owner: fields.by_owner()?,
            },
        ))
    }

    fn write(name: &str, rule: &SignatureRule) -> Value {
        json!({ "repositories": name, "keys": rule.keys_pem, "required": rule.is_required, "exempt": rule.exempt })
    }
}
