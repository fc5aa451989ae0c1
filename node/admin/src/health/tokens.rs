//! Warns of access tokens that are still in use and are about to expire.

use std::time::{Duration, UNIX_EPOCH};

use access::kinds::{TokenUses, Tokens};
use metadata::event;
use metadata::figures::DAY_MS;
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource::AccessToken;

const NOTICE_MS: u64 = 14 * DAY_MS;
/// Tokens with a lifetime up to this long cause no warning, because their users are expected to renew them routinely.
const SHORT_LIVED_MS: u64 = 30 * DAY_MS;
const IN_USE_MS: u64 = 7 * DAY_MS;
const TOKENS_NAMED: usize = 10;

/// Returns the long-lived tokens that were used in the last week and that have expired or will expire within two weeks,
/// sorted by expiry time.
pub fn expiring_tokens(
    view: &dyn MetadataView,
    now_ms: u64,
) -> Result<Vec<Stored<AccessToken>>, ViewError> {
    let soon = now_ms.saturating_sub(IN_USE_MS).max(1)..=now_ms + NOTICE_MS;
    let candidates = resource::select::<Tokens, _>(view, None, usize::MAX, |token| {
        soon.contains(&token.body.expires_unix_ms).then_some(token)
    })?;
    let mut expiring = Vec::new();
    for token in candidates {
        let used = resource::get::<TokenUses>(view, &token.name)?;
        if used.is_some_and(|used| used.body.unix_ms + IN_USE_MS >= now_ms)
            && !token.body.is_login
            && token.body.expires_unix_ms > issued_ms(view, &token)? + SHORT_LIVED_MS
        {
            expiring.push(token);
        }
    }
    expiring.sort_by_key(|token| token.body.expires_unix_ms);
    Ok(expiring)
}

/// Returns the time at which a token was issued. Tokens from before version 0.5.0 do not store it, so it is read from
/// the audit log. Returns 0 if the event is gone, which makes the token count as long-lived.
fn issued_ms(view: &dyn MetadataView, token: &Stored<AccessToken>) -> Result<u64, ViewError> {
    if token.body.issued_unix_ms > 0 {
        return Ok(token.body.issued_unix_ms);
    }
    let event = event::get(view, event::cursor_at(view, token.created)?)?;
    let event = event.filter(|event| event.revision == token.created.0);
    Ok(event.map_or(0, |event| event.unix_ms))
}

pub(super) fn warnings(view: &dyn MetadataView, now_ms: u64) -> Result<Vec<String>, ViewError> {
    let expiring = expiring_tokens(view, now_ms)?;
    let named = expiring.iter().take(TOKENS_NAMED).map(|token| {
        let (id, owner, end_ms) = (&token.name, &token.body.owner, token.body.expires_unix_ms);
        let end = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(end_ms));
        let verb = if end_ms > now_ms {
            "expires"
        } else {
            "expired"
        };
        format!(
            "a token of {owner} that was used this week {verb} at {end}; replace it with \
             `clusterctl token create {owner}`, and then run `clusterctl token revoke {id}`"
        )
    });
    let others = expiring.get(TOKENS_NAMED).map(|_| {
        let more = input::plural(
            expiring.len() - TOKENS_NAMED,
            "more token has expired, or expires",
            "more tokens have expired, or expire",
        );
        format!("{more} within two weeks; see `clusterctl token list`")
    });
    Ok(named.chain(others).collect())
}
