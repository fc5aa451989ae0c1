//! Who asks for an administrative operation.

use access::{Role, Session};

use crate::{AdminError, Result};

/// Who asks.
#[derive(Clone, Debug)]
pub enum Principal {
    /// The holder of the cluster secret or of an operator certificate.
    Operator,
    /// Somebody who logged in on the HTTP port.
    Client(Session),
    /// A node that acts on its configuration.
    Cluster,
}

impl Principal {
    /// The name in the audit log.
    pub fn name(&self) -> &str {
        match self {
            Principal::Operator => metadata::entry::OPERATOR,
            Principal::Client(session) => session.principal(),
            Principal::Cluster => "",
        }
    }

    /// Refuses everybody but administrators.
    pub fn authorize(&self) -> Result<()> {
        match self {
            Principal::Client(session) if !session.has_global(Role::Admin) => {
                Err(AdminError::Denied(self.name().to_owned()))
            }
            Principal::Operator | Principal::Client(_) | Principal::Cluster => Ok(()),
        }
    }
}
