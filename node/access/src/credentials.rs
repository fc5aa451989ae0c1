//! The credentials that a request can carry.

use crate::{SESSION_PREFIX, personal};

/// The credentials that a client sent with a request.
pub enum Credentials {
    /// The request has no credentials.
    None,
    /// A user name, with a password, a personal or robot token, or an ID token.
    Basic {
        /// The user name. It is ignored if the password is a personal or robot token.
        user: String,
        /// The password or token.
        password: String,
    },
    /// A bearer token issued by this cluster or by the external token server.
    Bearer(String),
    /// The CN of a verified client certificate.
    Certificate(String),
    /// A browser's session token.
    Session(String),
}

impl Credentials {
    /// Reads a bearer token as a personal, robot or session token if it has that form. Every endpoint except `/v2/`
    /// accepts those as bearer tokens.
    #[must_use]
    pub fn with_any_bearer(self) -> Credentials {
        match self {
            Credentials::Bearer(password) if personal::id_of(&password).is_some() => {
                Credentials::Basic {
                    user: String::new(),
                    password,
                }
            }
            Credentials::Bearer(token) => match token.strip_prefix(SESSION_PREFIX) {
                Some(session) => Credentials::Session(session.to_owned()),
                None => Credentials::Bearer(token),
            },
            credentials => credentials,
        }
    }
}
