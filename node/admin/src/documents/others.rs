//! The document formats of accounts, permissions, upstreams, sync rules and webhooks. Secrets never appear in
//! documents.

use access::kinds::{
    Disabled, Grants, Locks, Memberships, PasswordPolicy, Robots, SsoIdentities, Tokens, Users,
};
use access::{Name, Subject};
use input::show_duration;
use metadata::resource::{Invalid, SINGLETON};
use mirror::cache::Upstreams;
use mirror::sync::Rules;
use mirror::{normalize_endpoint, normalize_upstream};
use proto::resource as pb;
use serde_json::{Value, json};
use trust::signing::PublicKey;
use webhook::{AllowedHosts, Webhooks};

use super::fields::{Fields, Parsed, show_size, unambiguous};
use super::{Described, Handling};
use crate::Remotes;
use crate::airgap::TrustedKeys;
use crate::plan::Warning;
use crate::teams::Delegated;

impl Described for Grants {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::Grant)> {
        let grant = Grants::parse(
            &fields.required("subject")?,
            &fields.required("role")?,
            &fields.repositories()?,
        )?;
        Grants::check_new(&grant)?;
        Ok((
            Grants::name(&grant),
            pb::Grant {
                by_owner: fields.by_owner()?,
                ..grant
            },
        ))
    }

    fn write(_: &str, grant: &pb::Grant) -> Value {
        json!(grant)
    }
}

impl Described for Memberships {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::Membership)> {
        let (member, group) = (
            Subject::account(&fields.required("member")?)?,
            crate::accounts::grants::group_name(&fields.required("group")?)?,
        );
        Ok((
            Memberships::name(&member, &group),
            pb::Membership {
                member: member.to_string(),
                group: group.to_string(),
            },
        ))
    }

    fn write(_: &str, membership: &pb::Membership) -> Value {
        json!(membership)
    }
}

impl Delegated for TrustedKeys {}

impl Described for TrustedKeys {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::TrustedKey)> {
        let key = PublicKey::parse(&fields.required("key")?)
            .ok_or_else(|| Invalid("key: expected an Ed25519 public key in Base64".to_owned()))?;
        let body = pb::TrustedKey {
            public_key: key.0.to_vec().into(),
            repositories: fields.list("repositories")?,
        };
        Ok((Name::account(&fields.required("name")?)?.to_string(), body))
    }

    fn write(name: &str, key: &pb::TrustedKey) -> Value {
        json!({ "name": name, "key": key.public_key.as_ref().try_into().ok().map(|key| PublicKey(key).to_string()), "repositories": key.repositories })
    }
}

impl Described for Robots {
    const HANDLING: Handling = Handling::Apply;

    fn read(fields: &mut Fields) -> Parsed<(String, pb::Robot)> {
        let claim = |text: &String| {
            text.split_once('=').map(|(name, pattern)| pb::Claim {
                name: name.to_owned(),
                pattern: pattern.to_owned(),
            })
        };
        let claims: Option<Vec<_>> = fields.list("claims")?.iter().map(claim).collect();
        let claims = claims.ok_or_else(|| Invalid("claims: expected NAME=PATTERN".to_owned()))?;
        let oidc = pb::OidcTrust {
            issuer: fields.text("issuer")?,
            audience: fields.text("audience")?,
            claims,
            jwks: fields.text("jwks")?,
        };
        let robot = pb::Robot {
            description: fields.text("description")?,
            team: fields.text("team")?,
            oidc: Some(oidc).filter(|oidc| *oidc != pb::OidcTrust::default()),
        };
        Ok((Name::account(&fields.required("name")?)?.to_string(), robot))
    }

    fn write(name: &str, robot: &pb::Robot) -> Value {
        let oidc = robot.oidc.clone().unwrap_or_default();
        let claims = Vec::from_iter(
            oidc.claims
                .iter()
                .map(|claim| format!("{}={}", claim.name, claim.pattern)),
        );
        json!({ "name": name, "description": robot.description, "team": robot.team, "issuer": oidc.issuer, "audience": oidc.audience, "claims": claims, "jwks": oidc.jwks })
    }
}

/// Parses the connection settings of a remote registry.
fn endpoint(fields: &mut Fields, url: String) -> Parsed<pb::RemoteEndpoint> {
    Ok(pb::RemoteEndpoint {
        url,
        username: fields.text("username")?,
        credential_helper: fields.text("credential_helper")?,
        ca_pem: fields.text("ca")?,
    })
}

fn with_endpoint(mut entry: Value, key: &str, endpoint: Option<pb::RemoteEndpoint>) -> Value {
    let pb::RemoteEndpoint {
        url,
        username,
        credential_helper,
        ca_pem,
    } = endpoint.unwrap_or_default();
    for (key, text) in [
        (key, url),
        ("username", username),
        ("credential_helper", credential_helper),
        ("ca", ca_pem),
    ] {
        entry[key] = text.into();
    }
    entry
}

impl Described for Upstreams {
    const HANDLING: Handling = Handling::Apply;

    fn doubt(fields: &Fields) -> Option<Warning> {
        fields.doubtful_period("max_idle")
    }

    fn read(fields: &mut Fields) -> Parsed<(String, pb::Upstream)> {
        let url = fields.required("url")?;
        let mut endpoint = endpoint(fields, url)?;
        let namespace = normalize_upstream(&mut endpoint)?;
        let upstream = pb::Upstream {
            endpoint: Some(endpoint),
            namespace: fields
                .parsed("namespace", "a host", |text| Some(text.to_lowercase()))?
                .unwrap_or(namespace),
            is_default: fields.flag("default")?.unwrap_or(false),
            ttl_ms: fields.duration("ttl")?.unwrap_or(Remotes::DEFAULT_TTL_MS),
            max_bytes: fields.size("max_size")?.unwrap_or(0),
            max_idle_ms: fields
                .period("max_idle")?
                .unwrap_or(Remotes::DEFAULT_MAX_IDLE_MS),
        };
        Ok((fields.required("name")?.to_lowercase(), upstream))
    }

    fn write(name: &str, one: &pb::Upstream) -> Value {
        let (ttl, max_idle, max_size) = (
            show_duration(one.ttl_ms),
            unambiguous(show_duration(one.max_idle_ms)),
            (one.max_bytes > 0).then(|| show_size(one.max_bytes)),
        );
        let entry = json!({ "name": name, "namespace": one.namespace, "default": one.is_default, "ttl": ttl, "max_idle": max_idle, "max_size": max_size });
        with_endpoint(entry, "url", one.endpoint.clone())
    }
}

impl Described for Rules {
    const HANDLING: Handling = Handling::Apply;

    fn read(fields: &mut Fields) -> Parsed<(String, pb::SyncRule)> {
        let (from, to) = (fields.text("from")?, fields.text("to")?);
        let is_push = from.is_empty();
        if to.is_empty() == is_push {
            return Err(Invalid(
                "a sync rule needs exactly one direction; set either from or to".to_owned(),
            ));
        }
        let mut endpoint = endpoint(fields, if is_push { to } else { from })?;
        normalize_endpoint(&mut endpoint)?;
        let rule = pb::SyncRule {
            endpoint: Some(endpoint),
            is_push,
            repositories: fields.list("repositories")?,
            tags: fields.list("tags")?,
            strip_prefix: fields.text("strip_prefix")?.trim_matches('/').to_owned(),
            add_prefix: fields.text("prefix")?.trim_matches('/').to_owned(),
            interval_ms: fields.duration("every")?.unwrap_or(0),
            on_events: fields
                .flag("follow")?
                .or(fields.flag("events")?)
                .unwrap_or(is_push),
            platforms: fields.list("platforms")?,
            prune: fields.flag("prune")?.unwrap_or(false),
            max_bytes_per_second: fields.rate("max_rate")?.unwrap_or(0),
            no_overwrite: !fields.flag("overwrite")?.unwrap_or(true),
            overwrites: fields.flag("force_overwrite")?.unwrap_or(false),
            ignores_residency: fields.flag("ignore_residency")?.unwrap_or(false),
        };
        Ok((Name::account(&fields.required("name")?)?.to_string(), rule))
    }

    fn write(name: &str, rule: &pb::SyncRule) -> Value {
        let entry = json!({
            "name": name, "repositories": rule.repositories, "tags": rule.tags, "strip_prefix": rule.strip_prefix, "prefix": rule.add_prefix,
            "every": (rule.interval_ms > 0).then(|| show_duration(rule.interval_ms)), "events": rule.on_events, "overwrite": !rule.no_overwrite,
            "platforms": (!rule.platforms.is_empty()).then_some(&rule.platforms),
            "prune": rule.prune.then_some(true),
            "force_overwrite": rule.overwrites.then_some(true), "ignore_residency": rule.ignores_residency.then_some(true), "max_rate": (rule.max_bytes_per_second > 0).then(|| show_size(rule.max_bytes_per_second)),
        });
        with_endpoint(
            entry,
            if rule.is_push { "to" } else { "from" },
            rule.endpoint.clone(),
        )
    }
}

impl Described for Users {
    const HANDLING: Handling = Handling::Show;

    fn write(name: &str, _: &pb::User) -> Value {
        json!({ "name": name })
    }
}

impl Described for Disabled {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::DisabledAccount)> {
        Ok((
            Subject::account(&fields.required("account")?)?.to_string(),
            pb::DisabledAccount {},
        ))
    }

    fn write(name: &str, _: &pb::DisabledAccount) -> Value {
        json!({ "account": name })
    }
}

impl Described for PasswordPolicy {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::PasswordPolicy)> {
        let length = |text: &str| {
            text.parse()
                .ok()
                .filter(|length| (1..=128).contains(length))
        };
        let min_length = fields.parsed("min_length", "a number from 1 to 128", length)?;
        let min_length = min_length.ok_or_else(|| Invalid("min_length is required".to_owned()))?;
        Ok((SINGLETON.to_owned(), pb::PasswordPolicy { min_length }))
    }

    fn write(_: &str, policy: &pb::PasswordPolicy) -> Value {
        json!({ "min_length": policy.min_length })
    }
}

impl Described for Locks {
    const HANDLING: Handling = Handling::Remove;

    fn write(name: &str, _: &pb::UserLock) -> Value {
        json!({ "name": name })
    }
}

impl Described for SsoIdentities {
    const HANDLING: Handling = Handling::Remove;

    fn write(name: &str, identity: &pb::SsoIdentity) -> Value {
        json!({ "name": name, "issuer": identity.issuer, "subject": identity.subject })
    }
}

impl Described for Tokens {
    const HANDLING: Handling = Handling::Show;

    fn write(id: &str, token: &pb::AccessToken) -> Value {
        json!({ "id": id, "owner": token.owner, "description": token.description, "expires_unix_ms": token.expires_unix_ms, "role": token.role, "repositories": token.repositories })
    }
}

impl Described for Webhooks {
    const HANDLING: Handling = Handling::Show;

    fn write(name: &str, one: &pb::Webhook) -> Value {
        json!({ "name": name, "url": one.url, "format": one.format, "actions": one.actions, "repositories": one.repositories, "team": one.team })
    }
}

impl Described for AllowedHosts {
    fn read(fields: &mut Fields) -> Parsed<(String, pb::AllowedHost)> {
        Ok((fields.required("host")?.to_lowercase(), pb::AllowedHost {}))
    }

    fn write(name: &str, _: &pb::AllowedHost) -> Value {
        json!({ "host": name })
    }
}
