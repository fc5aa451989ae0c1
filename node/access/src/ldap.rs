//! Logins against an LDAP directory: search for the user and their groups, then bind as the user.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::asn1::StructureTag;
use ldap3::{
    LdapConnAsync, LdapConnSettings, LdapError, ResultEntry, Scope, StdStream, ldap_escape,
};
use parking_lot::Mutex;
use runtime::{Age as _, Holdoff};
use rustls::ClientConfig;
use tokio::net::TcpStream;

use crate::error::{AccessError, SourceError};
use crate::files::FileContents;
use crate::options::LdapOptions;
use crate::subject::Name;

/// The LDAP result codes (RFC 4511) that mean that the server has refused the login: constraintViolation (a locked
/// account), inappropriateAuthentication, invalidCredentials, insufficientAccessRights and unwillingToPerform (a
/// disabled account).
const REFUSED: [u32; 5] = [19, 48, 49, 50, 53];

const SIZE_LIMIT_EXCEEDED: u32 = 4;
/// How long a failed query is reported, unless a later one works.
const FAILURE_SHOWN: Duration = Duration::from_mins(10);
const GROUPS_PER_PAGE: i32 = 500;
/// How long one address of the server may take to connect, before the next one is tried beside it.
const ADDRESS_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct Ldap {
    pub(crate) options: LdapOptions,
    tls: Arc<ClientConfig>,
    bind: Option<(String, String)>,
    /// The refusal of the account in `bind`. A user's refusal is never remembered here.
    pub(crate) holdoff: Holdoff,
    /// The time and the cause of the last query's failure, if it failed.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Ldap {
    pub(crate) fn new(options: &LdapOptions, files: &FileContents) -> Result<Ldap, SourceError> {
        let tls = match &options.ca_file {
            Some(path) => trust::web::tls_config(&[], &files.certificates(path)?),
            None => trust::web::tls_config(trust::web::roots(), &[]),
        };
        let tls = tls.map_err(|error| SourceError::Tls(error.to_string()))?;
        let bind = options.bind.as_ref().map(|(dn, path)| {
            match input::lossy_text(&files.read(path)?).trim_end_matches(['\r', '\n']) {
                "" => Err(SourceError::malformed(path, "the password is empty")),
                password => Ok((dn.clone(), password.to_owned())),
            }
        });
        Ok(Ldap {
            options: options.clone(),
            tls: Arc::new(tls),
            bind: bind.transpose()?,
            holdoff: Holdoff::default(),
            failure: Mutex::default(),
        })
    }

    pub(crate) async fn login(&self, name: &Name, password: &str) -> Result<Account, AccessError> {
        // Reject an empty password, because LDAP treats it as an unauthenticated bind and reports success.
        if password.is_empty() {
            return Err(AccessError::bad("empty password"));
        }
        self.find(name, Some(password))
            .await?
            .map_err(AccessError::bad)
    }

    /// Returns the account with this name without checking a password, or `None` if the directory has no such account.
    pub(crate) async fn look_up(&self, name: &Name) -> Result<Option<Account>, AccessError> {
        Ok(self.find(name, None).await?.ok())
    }

    async fn find(&self, name: &Name, password: Option<&str>) -> Result<Outcome, AccessError> {
        // Accept only ASCII names. LDAP servers normalise Unicode, so one account could otherwise log in under several
        // different names.
        if !name.as_str().is_ascii() {
            return Ok(Err("LDAP user names must be ASCII"));
        }
        let failed =
            |reason: String| AccessError::Unavailable(format!("failed to query LDAP: {reason}"));
        self.holdoff.admit().map_err(failed)?;
        let query =
            tokio::time::timeout(self.options.timeout, self.connect_and_check(name, password));
        let outcome = match query.await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err("timed out".to_owned()),
        };
        *self.failure.lock() = outcome
            .as_ref()
            .err()
            .map(|cause| (runtime::now(), cause.clone()));
        outcome.map_err(failed)
    }

    /// Returns why the last query failed, if that was recent.
    pub(crate) fn failure(&self) -> Option<String> {
        let (failed_at, cause) = self.failure.lock().clone()?;
        (failed_at.age() < FAILURE_SHOWN).then_some(cause)
    }

    async fn connect_and_check(
        &self,
        name: &Name,
        password: Option<&str>,
    ) -> Result<Outcome, LdapError> {
        let settings = LdapConnSettings::new()
            .set_config(self.tls.clone())
            .set_starttls(self.options.starttls)
            .set_std_stream(StdStream::Tcp(
                connect(&self.options.url).await?.into_std()?,
            ));
        let (connection, mut ldap) =
            LdapConnAsync::with_settings(settings, &self.options.url).await?;
        // Drive the connection in this future instead of a spawned task, so that a timeout closes the connection.
        let check = async move {
            let outcome = self.check(&mut ldap, name, password).await;
            let _ = ldap.unbind().await;
            outcome
        };
        tokio::join!(connection.drive(), check).1
    }

    async fn check(
        &self,
        ldap: &mut ldap3::Ldap,
        name: &Name,
        password: Option<&str>,
    ) -> Result<Outcome, LdapError> {
        if let Some((dn, password)) = &self.bind {
            let bound = ldap.simple_bind(dn, password).await?;
            if REFUSED.contains(&bound.rc) {
                let cause = format!(
                    "the server refuses ldap.bind_dn or its password (result code {})",
                    bound.rc
                );
                self.holdoff.refused(&cause);
            }
            bound.success()?;
            self.holdoff.accepted();
        }
        let filter = fill(&self.options.user_filter, name, "");
        let logins = login_attributes(&self.options.user_filter);
        let attributes = Vec::from_iter(logins.iter().copied().chain(["uid"]));
        let found = ldap
            .search(&self.options.user_base, Scope::Subtree, &filter, attributes)
            .await?;
        let users = entries(found.success()?.0)?;
        let [user] = users.as_slice() else {
            return Ok(Err(
                "the LDAP search found either no user or more than one user with this name",
            ));
        };
        let mut groups = Vec::new();
        if let Some(base) = &self.options.group_base {
            let filter = fill(
                &with_own_uid(&self.options.group_filter, user),
                name,
                &user.dn,
            );
            for group in search_groups(ldap, base, &filter).await? {
                groups.extend(group.values.iter().flat_map(|(_, name)| Name::group(name)));
            }
        }
        if let Some(password) = password {
            let bound = ldap.simple_bind(&user.dn, password).await?;
            if REFUSED.contains(&bound.rc) {
                return Ok(Err("LDAP refused the password or the account"));
            }
            bound.success()?;
        }
        // `uid` is always requested for the group search, but it is a login name only if the user filter uses it.
        let is_uid_login = logins.iter().any(|one| one.eq_ignore_ascii_case("uid"));
        let names =
            (user.values.iter()).filter(|(attribute, _)| is_uid_login || attribute != "uid");
        let names = names.flat_map(|(_, name)| Name::user(name)).collect();
        Ok(Ok(Account { names, groups }))
    }
}

pub(crate) struct Account {
    /// All user names with which this LDAP account can log in.
    pub(crate) names: Vec<Name>,
    pub(crate) groups: Vec<Name>,
}

/// The result of an LDAP login: either the user's account, or the reason why the login is refused.
type Outcome = Result<Account, &'static str>;

/// Returns the names of the LDAP attributes that `filter` compares with the user's name.
fn login_attributes(filter: &str) -> Vec<&str> {
    let items = filter.split('(').filter(|item| item.contains("{user}"));
    items
        .filter_map(|item| item.split(['=', ':', '~']).next())
        .collect()
}

/// Connects to the first address of the server that answers.
async fn connect(url: &str) -> io::Result<TcpStream> {
    let url = reqwest::Url::parse(url).map_err(io::Error::other)?;
    let port = url
        .port()
        .unwrap_or(if url.scheme() == "ldaps" { 636 } else { 389 });
    let addresses =
        tokio::net::lookup_host(format!("{}:{port}", url.host_str().unwrap_or_default()));
    let attempts = Vec::from_iter(addresses.await?.zip(0..).map(|(address, number)| {
        async move {
            if number > 0 {
                tokio::time::sleep(ADDRESS_DELAY * number).await;
            }
            TcpStream::connect(address).await
        }
        .boxed()
    }));
    if attempts.is_empty() {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    Ok(futures::future::select_ok(attempts).await?.0)
}

/// Makes the filter look for the entry's own `uid` in `memberUid`, which servers compare exactly (RFC 2307).
fn with_own_uid(filter: &str, user: &Entry) -> String {
    const TYPED: &str = "(memberuid={user})";
    let uids = user
        .values
        .iter()
        .filter(|(attribute, _)| attribute == "uid");
    // The brace is escaped, so that a uid cannot hold a placeholder.
    let own = String::from_iter(
        uids.map(|(_, uid)| format!("(memberUid={})", ldap_escape(uid).replace('{', "\\7b"))),
    );
    let mut filter = filter.to_owned();
    if let Some(at) = filter
        .to_ascii_lowercase()
        .find(TYPED)
        .filter(|_| !own.is_empty())
    {
        filter.replace_range(at..at + TYPED.len(), &format!("(|{own})"));
    }
    filter
}

/// Reads the groups in pages, because a server limits the size of one result.
async fn search_groups(
    ldap: &mut ldap3::Ldap,
    base: &str,
    filter: &str,
) -> Result<Vec<Entry>, LdapError> {
    let adapters: Vec<Box<dyn Adapter<'_, _, _>>> = vec![
        Box::new(EntriesOnly::new()),
        Box::new(PagedResults::new(GROUPS_PER_PAGE)),
    ];
    let search = ldap.streaming_search_with(adapters, base, Scope::Subtree, filter, vec!["cn"]);
    let (mut search, mut found) = (search.await?, Vec::new());
    while let Some(entry) = search.next().await? {
        found.push(entry);
    }
    match search.finish().await {
        // Groups only add rights, so a login with some of them is safe.
        result if result.rc == SIZE_LIMIT_EXCEEDED => {
            tracing::warn!(
                groups = found.len(),
                "the LDAP server's size limit hides some of a user's groups"
            );
        }
        result => drop(result.success()?),
    }
    entries(found)
}

fn entries(found: Vec<ResultEntry>) -> Result<Vec<Entry>, LdapError> {
    let entries: Option<_> = found.into_iter().map(Entry::read).collect();
    entries.ok_or(LdapError::DecodingUTF8)
}

struct Entry {
    dn: String,
    /// The values of the requested attributes, each with its attribute's name in lower case.
    values: Vec<(String, String)>,
}

impl Entry {
    /// Parses an LDAP search result. This replaces `SearchEntry::construct`, which panics on the non-UTF-8 DNs found in
    /// old directories.
    fn read(entry: ResultEntry) -> Option<Entry> {
        let text = |tag: StructureTag| String::from_utf8(tag.expect_primitive()?).ok();
        let mut parts = entry.0.expect_constructed()?.into_iter();
        let (dn, mut values) = (text(parts.next()?)?, Vec::new());
        for attribute in parts.next()?.expect_constructed()? {
            let mut parts = attribute.expect_constructed()?.into_iter();
            let name = text(parts.next()?)?.to_ascii_lowercase();
            let texts = parts
                .next()?
                .expect_constructed()?
                .into_iter()
                .filter_map(text);
            values.extend(texts.map(|value| (name.clone(), value)));
        }
        Some(Entry { dn, values })
    }
}

/// Fills in the `{user}` and `{dn}` placeholders of an LDAP filter. `{user}` is replaced first, because a DN may itself
/// contain the text `{user}`, whereas a user name cannot contain braces.
fn fill(filter: &str, name: &Name, dn: &str) -> String {
    let filter = filter.replace("{user}", &ldap_escape(name.as_str()));
    filter.replace("{dn}", &ldap_escape(dn))
}

impl LdapOptions {
    /// Returns true if `filter` is a valid LDAP filter once its placeholders are filled in.
    pub fn is_filter(filter: &str) -> bool {
        ldap3::parse_filter(filter.replace("{user}", "x").replace("{dn}", "x")).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_names_its_login_attributes() {
        assert_eq!(
            login_attributes(
                "(&(objectClass=person)(|(uid={user})(mail:caseIgnoreMatch:={user})))"
            ),
            ["uid", "mail"]
        );
    }

    #[test]
    fn posix_groups_are_searched_for_the_entrys_own_uid() {
        let values = Vec::from(["Ann*{dn}", "ops"].map(|uid| ("uid".to_owned(), uid.to_owned())));
        let user = Entry {
            dn: String::new(),
            values,
        };
        let filter = with_own_uid("(|(owner={user})(MemberUID={user}))", &user);
        assert_eq!(
            filter,
            r"(|(owner={user})(|(memberUid=Ann\2a\7bdn})(memberUid=ops)))"
        );
    }

    #[test]
    fn an_entry_that_is_not_utf8_is_an_error() {
        let read = |dn: u8| {
            let bytes = [
                0x64, 18, 4, 1, dn, 0x30, 13, 0x30, 11, 4, 2, b'c', b'n', 0x31, 5, 4, 3, b'd',
                b'e', b'v',
            ];
            Entry::read(ResultEntry::new(ldap3::asn1::parse_tag(&bytes).unwrap().1))
        };
        assert_eq!(
            read(b'a').unwrap().values,
            [("cn".to_owned(), "dev".to_owned())]
        );
        assert!(read(0xe9).is_none());
    }
}
