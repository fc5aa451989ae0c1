//! Determines which account a failed login was for, so that the access log can name it.

use metadata::log;

use crate::subject::{Name, Subject};
use crate::{Access, Credentials};

impl Access {
    /// Returns the account that is named in `credentials`, if that account exists in the cluster or in the htpasswd
    /// file. An unknown name is not returned, because the user may have typed a password into the name field.
    pub fn claimed_account(&self, credentials: &Credentials) -> Option<String> {
        let Credentials::Basic { user, password } = credentials else {
            return None;
        };
        let (user, secret) = crate::basic::without_kind(user, password);
        let name = Name::user(user).ok()?;
        let mut accounts = [Subject::User(name.clone()), Subject::Robot(name.clone())];
        // Only a robot can log in with an ID token.
        if crate::jwt::header(secret).is_ok() {
            accounts.reverse();
        }
        let exists = |account: &&Subject| {
            log::read(&*self.log, |view| account.created(view))
                .is_ok_and(|created| created.is_some())
        };
        let local = accounts.iter().find(exists).map(Subject::to_string);
        local.or_else(|| self.is_in_htpasswd(&name).then(|| format!("user:{name}")))
    }
}
