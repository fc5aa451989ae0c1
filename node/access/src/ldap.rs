//! Logins against an LDAP directory: search for the user and their groups, then bind as the user.

use std::sync::Arc;

use ldap3::asn1::StructureTag;
use ldap3::{LdapConnAsync, LdapConnSettings, LdapError, ResultEntry, Scope, ldap_escape};
use rustls::ClientConfig;

use crate::error::{AccessError, SourceError};
use crate::files::FileContents;
use crate::options::LdapOptions;
use crate::subject::Name;

/// The LDAP result codes (RFC 4511) that mean that the server has refused the login: constraintViolation (a locked
/// account), inappropriateAuthentication, invalidCredentials, insufficientAccessRights and unwillingToPerform (a
/// disabled account).
const REFUSED: [u32; 5] = [19, 48, 49, 50, 53];

pub(crate) struct Ldap {
    pub(crate) options: LdapOptions,
    tls: Arc<ClientConfig>,
    bind: Option<(String, String)>,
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
        match tokio::time::timeout(self.options.timeout, self.connect_and_check(name, password))
            .await
        {
            Ok(Ok(outcome)) => Ok(outcome),
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(_) => Err(failed("timed out".to_owned())),
        }
    }

    async fn connect_and_check(
        &self,
        name: &Name,
        password: Option<&str>,
    ) -> Result<Outcome, LdapError> {
        let settings = LdapConnSettings::new()
            .set_config(self.tls.clone())
            .set_starttls(self.options.starttls);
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
            ldap.simple_bind(dn, password).await?.success()?;
        }
        let filter = fill(&self.options.user_filter, name, "");
        let users = search(
            ldap,
            &self.options.user_base,
            &filter,
            login_attributes(&self.options.user_filter),
        )
        .await?;
        let [user] = users.as_slice() else {
            return Ok(Err(
                "the LDAP search found either no user or more than one user with this name",
            ));
        };
        let mut groups = Vec::new();
        if let Some(base) = &self.options.group_base {
            let filter = fill(&self.options.group_filter, name, &user.dn);
            for group in search(ldap, base, &filter, vec!["cn"]).await? {
                groups.extend(group.names.iter().flat_map(|name| Name::group(name)));
            }
        }
        if let Some(password) = password {
            let bound = ldap.simple_bind(&user.dn, password).await?;
            if REFUSED.contains(&bound.rc) {
                return Ok(Err("LDAP refused the password or the account"));
            }
            bound.success()?;
        }
        let names = user
            .names
            .iter()
            .flat_map(|name| Name::user(name))
            .collect();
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

async fn search(
    ldap: &mut ldap3::Ldap,
    base: &str,
    filter: &str,
    attributes: Vec<&str>,
) -> Result<Vec<Entry>, LdapError> {
    let (entries, _) = ldap
        .search(base, Scope::Subtree, filter, attributes)
        .await?
        .success()?;
    let entries: Option<_> = entries.into_iter().map(Entry::read).collect();
    entries.ok_or(LdapError::DecodingUTF8)
}

struct Entry {
    dn: String,
    /// The values of the requested attributes.
    names: Vec<String>,
}

impl Entry {
    /// Parses an LDAP search result. This replaces `SearchEntry::construct`, which panics on the non-UTF-8 DNs found in
    /// old directories.
    fn read(entry: ResultEntry) -> Option<Entry> {
        let text = |tag: StructureTag| String::from_utf8(tag.expect_primitive()?).ok();
        let mut parts = entry.0.expect_constructed()?.into_iter();
        let (dn, mut names) = (text(parts.next()?)?, Vec::new());
        for attribute in parts.next()?.expect_constructed()? {
            let values = attribute
                .expect_constructed()?
                .pop()?
                .expect_constructed()?;
            names.extend(values.into_iter().filter_map(text));
        }
        Some(Entry { dn, names })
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
    fn an_entry_that_is_not_utf8_is_an_error() {
        let read = |dn: u8| {
            let bytes = [
                0x64, 18, 4, 1, dn, 0x30, 13, 0x30, 11, 4, 2, b'c', b'n', 0x31, 5, 4, 3, b'd',
                b'e', b'v',
            ];
            Entry::read(ResultEntry::new(ldap3::asn1::parse_tag(&bytes).unwrap().1))
        };
        assert_eq!(read(b'a').unwrap().names, ["dev"]);
        assert!(read(0xe9).is_none());
    }
}
