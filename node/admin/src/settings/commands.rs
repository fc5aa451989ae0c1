//! Changes the settings, for `config set`, `config unset` and `apply`.

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::{ChangeResources, Command};
use metadata::ids::NodeId;
use metadata::resource::{self, Invalid, Kind as _};
use metadata::view::MetadataView;
use metadata::{feature_level, query};
use prost::Message as _;
use proto::admin::ChangeSettingsRequest;
use proto::resource::Setting;

use super::keys::{self, HIDDEN, Values, part, setting_of};
use super::rule::{State, settings_in};
use super::{Commanded, Settings};
use crate::change::{Proposal, replanning};
use crate::documents::Changes;
use crate::{Admin, AdminError, Change, Principal, Result};

/// The limit for a value that is not a file's content.
const VALUE_MAX_BYTES: usize = 16 << 10;
const LOGIN_SOURCES: [&str; 3] = ["ldap", "oidc", "token_server"];
/// Each address, with the secret that is sent to it.
const BOUND_SECRETS: [(&str, &str); 2] = [
    ("ldap.url", "ldap.bind_password_file"),
    ("oidc.issuer", "oidc.client_secret_file"),
];

/// The new value of each key. `None` unsets the key.
type Edits = BTreeMap<String, Option<String>>;

fn admit(principal: &Principal, key: &str, value: Option<&str>) -> Result<()> {
    if keys::needs_operator(key) && !matches!(principal, Principal::Operator) {
        return Err(AdminError::Forbidden(format!(
            "only an operator may change {key}; run `clusterctl config` on a node's machine, or with the cluster \
             secret"
        )));
    }
    let limit_bytes = if keys::is_file(key) {
        trust::pem::FILE_MAX_BYTES as usize
    } else {
        VALUE_MAX_BYTES
    };
    let refusal = match (value, keys::command_of(key)) {
        (Some(_), Some(command)) => {
            format!("{key} has a command of its own; use `clusterctl {command}`")
        }
        (Some(text), _) if text.len() > limit_bytes => {
            format!("{key}: the value is longer than {limit_bytes} bytes")
        }
        (Some(text), _) if text.trim().is_empty() => {
            format!("{key}: the value is empty; write \"\" for an empty text, or unset the key")
        }
        (Some(text), _) if !keys::is_file(key) && text.trim().contains(char::is_control) => {
            format!("{key}: the value must be one line, without control characters")
        }
        _ => return Ok(()),
    };
    Err(Invalid(refusal).into())
}

impl Settings {
    /// Returns the values in a form that can be compared. Those from a command are stored as they were typed.
    pub(super) fn normalized(&self, mut values: Values) -> Values {
        for (key, value) in values.iter_mut().filter(|(key, _)| !keys::is_file(key)) {
            *value = (self.schema.normalize(key, value)).unwrap_or_else(|_| value.clone());
        }
        values
    }

    /// Returns the log entry that makes the edits, or `None` if they change nothing, and the hints for the plan.
    fn edit(
        &self,
        view: &dyn MetadataView,
        principal: &Principal,
        edits: &Edits,
    ) -> Result<(Option<ChangeResources>, Vec<String>)> {
        for (key, value) in edits {
            admit(principal, key, value.as_deref())?;
        }
        if !feature_level::is_active(view, feature_level::SETTINGS_LEVEL)? {
            return Err(AdminError::Precondition(
                "the cluster stores settings only once its upgrade is complete; see `clusterctl upgrade status`"
                    .to_owned(),
            ));
        }
        let own = self.memory.lock().own.clone();
        let (stored, before) = self.read(view, &own)?;
        let running = query::nodes(view)?.into_iter();
        let running =
            BTreeSet::from_iter(running.filter(|one| !one.state.is_down).map(|one| one.node));
        let (mut state, mut hints) = (before.clone(), Vec::new());
        let edited = BTreeSet::from_iter(edits.keys().map(|key| setting_of(key)));
        for setting in &edited {
            let value = self.edited(&state, setting, edits)?;
            hints.extend(self.overrider(&state, setting, &value, &running)?);
            state.command(setting, value, &running);
        }
        self.check_everywhere(&state, &edited)?;
        if LOGIN_SOURCES
            .iter()
            .any(|one| !part(&state.commanded, one).is_empty())
            && !resource::is_login_required(view)?
        {
            hints.push(
                "a login source turns authentication on, so every client must then log in"
                    .to_owned(),
            );
        }
        let change = (state != before).then(|| stored.write(&state, &self.vault));
        Ok((change.transpose()?, hints))
    }

    /// Returns the value that a command gives to a setting.
    fn edited(&self, state: &State, setting: &str, edits: &Edits) -> Result<Values> {
        let edits = Vec::from_iter(edits.iter().filter(|(key, _)| setting_of(key) == setting));
        // One key of a section changes, and the others keep the values that are in force. An unset key does not copy
        // them while a configuration gives them, because they would then outlive its lines.
        let is_copied =
            edits.iter().any(|(_, text)| text.is_some()) || state.givers(setting).is_empty();
        let mut value = if is_copied {
            part(&state.in_force(&Values::new()), setting)
        } else {
            part(&state.commanded, setting)
        };
        let old = self.normalized(value.clone());
        for (key, text) in edits.iter().copied() {
            value.remove(key);
            if let Some(text) = text {
                let normal = self.schema.normalize(key, text)?;
                let typed = text.trim().to_owned();
                value.insert(key.clone(), if keys::is_file(key) { normal } else { typed });
            }
        }
        let new = self.normalized(value.clone());
        for (address, secret) in BOUND_SECRETS {
            let has_secret = new.get(secret).is_some_and(|text| !text.is_empty());
            let is_moved = new.contains_key(address) && old.get(address) != new.get(address);
            if has_secret && is_moved && edits.iter().all(|(key, _)| *key != secret) {
                return Err(AdminError::Precondition(format!(
                    "the stored {secret} is not sent to another server; give it again together with {address}"
                )));
            }
        }
        Ok(value)
    }

    /// Refuses a value that a running holder's configuration would override. For an unset value, it returns a hint.
    fn overrider(
        &self,
        state: &State,
        setting: &str,
        value: &Values,
        running: &BTreeSet<NodeId>,
    ) -> Result<Option<String>> {
        let (value, mut givers) = (
            self.normalized(value.clone()),
            state.givers(setting).into_iter(),
        );
        match givers.find(|(node, given)| running.contains(node) && *given != value) {
            None => Ok(None),
            Some((node, _)) if value.is_empty() => Ok(Some(format!(
                "the configuration of node {node} still gives {setting}; remove it there too"
            ))),
            Some((node, _)) => Err(AdminError::Precondition(format!(
                "the configuration of node {node} gives another value for {setting}, and would override this one; \
                 change it there, or remove it from every node's configuration first"
            ))),
        }
    }

    /// Checks the values of each holder, and those of a node that only inherits.
    fn check_everywhere(&self, state: &State, edited: &BTreeSet<&str>) -> Result<()> {
        let refused = self.memory.lock().refused.clone();
        let reports = state.reports.values().map(|report| &report.values);
        for own in [&Values::new()].into_iter().chain(reports) {
            let mut values = state.in_force(own);
            // A setting that is broken already must not keep the operator from changing another.
            for setting in settings_in([&values]) {
                let is_unrelated = refused.contains_key(&setting) || setting == "mirror";
                if is_unrelated && !edited.contains(&*setting) {
                    keys::replace(&mut values, &setting, Values::new());
                }
            }
            self.check(&values)?;
        }
        Ok(())
    }
}

impl Admin {
    pub(super) fn settings(&self) -> Result<&Settings> {
        let missing = || AdminError::Internal("this node keeps no settings".to_owned());
        self.settings.as_deref().ok_or_else(missing)
    }

    /// Puts in force what this node has applied, so that a change holds as soon as it is confirmed.
    pub fn refresh_settings(&self) -> Result<()> {
        self.settings.as_ref().map_or(Ok(()), |one| one.refresh())
    }

    /// Sets and unsets cluster keys in one step.
    #[crate::boxed]
    pub async fn change_settings(
        &self,
        principal: &Principal,
        request: &ChangeSettingsRequest,
    ) -> Result<Change> {
        principal.authorize()?;
        let mut edits = Edits::new();
        for name in &request.unset {
            edits.extend(keys::expand(name)?.into_iter().map(|key| (key, None)));
        }
        for (name, text) in &request.set {
            let key = keys::parse(name)?;
            if let Some(Some(_)) = edits.insert(key.clone(), Some(text.clone())) {
                return Err(Invalid(format!("{key} is given twice")).into());
            }
        }
        let plan = |view: &dyn MetadataView| {
            let (change, hints) = self.settings()?.edit(view, principal, &edits)?;
            let mut proposal = Proposal {
                last: change.map(Command::ChangeResources),
                ..Proposal::default()
            };
            proposal.hint(hints);
            Ok(proposal)
        };
        replanning(|| async {
            match self.change(principal, plan).await {
                Err(AdminError::Conflict) => Ok(None),
                outcome => outcome.map(Some),
            }
        })
        .await
    }

    /// Checks the settings in a document as a command's, and adds what follows from them.
    pub(crate) fn complete_settings(
        &self,
        view: &dyn MetadataView,
        principal: &Principal,
        changes: &mut Changes,
    ) -> Result<()> {
        let (command, mut edits) = (&mut changes.command, Edits::new());
        for put in command
            .puts
            .extract_if(.., |put| put.kind == Commanded::NAME)
        {
            let value = Setting::decode(put.body).unwrap_or_default().value;
            if keys::is_secret(&put.name) {
                let key = put.name;
                return Err(Invalid(format!(
                    "{key} is a secret, so a file can only keep it, as {HIDDEN:?}; use `clusterctl config set`"
                ))
                .into());
            }
            edits.insert(put.name, Some(value));
        }
        let deletes = (command.deletes).extract_if(.., |delete| delete.kind == Commanded::NAME);
        edits.extend(deletes.map(|delete| (delete.name, None)));
        if !edits.is_empty() {
            let (change, hints) = self.settings()?.edit(view, principal, &edits)?;
            let change = change.unwrap_or_default();
            command.puts.extend(change.puts);
            command.deletes.extend(change.deletes);
            changes.hint(hints);
        }
        Ok(())
    }
}
