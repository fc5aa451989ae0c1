//! Changes the settings, for `config set`, `config unset` and `apply`.

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::{ChangeResources, Command};
use metadata::ids::NodeId;
use metadata::resource::{self, Invalid, Kind as _};
use metadata::view::MetadataView;
use metadata::{feature_level, query};
use prost::Message as _;
use proto::admin::{AppliedResource, ChangeSettingsRequest, ResourceChange};
use proto::resource::Setting;

use super::effects::Effects;
use super::inspection::names;
use super::keys::{self, HIDDEN, Values, part, setting_of};
use super::rule::{State, settings_in};
use super::{Commanded, Settings};
use crate::change::{Proposal, replanning};
use crate::documents::Changes;
use crate::plan::harms;
use crate::{Admin, AdminError, Change, Principal, Result};

/// The limit for a value that is not a file's content.
const VALUE_MAX_BYTES: u64 = 16 << 10;
/// The sections that are login sources, each with the key of its address.
const LOGIN_SOURCES: [(&str, &str); 3] = [
    ("ldap", "ldap.url"),
    ("oidc", "oidc.issuer"),
    ("token_server", "token_server.realm"),
];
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
        trust::pem::FILE_MAX_BYTES
    } else {
        VALUE_MAX_BYTES
    };
    let refusal = match (value, keys::command_of(key)) {
        (Some(_), Some(command)) => {
            format!("{key} has a command of its own; use `clusterctl {command}`")
        }
        (Some(text), _) if text.len() as u64 > limit_bytes => {
            format!("{key}: the value is longer than {limit_bytes} bytes")
        }
        (Some(text), _) if text.trim().is_empty() && !keys::is_file(key) => {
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

    /// Returns the log entry that makes the edits, or `None` if they change nothing.
    fn edit(
        &self,
        view: &dyn MetadataView,
        principal: &Principal,
        edits: &Edits,
    ) -> Result<(Option<ChangeResources>, Effects)> {
        for (key, value) in edits {
            admit(principal, key, value.as_deref())?;
        }
        if !feature_level::is_active(view, feature_level::SETTINGS_LEVEL)? {
            return Err(AdminError::Precondition(
                "the cluster stores settings only once its upgrade is complete; see `clusterctl upgrade status`"
                    .to_owned(),
            ));
        }
        let (stored, before) = self.read(view)?;
        let running = query::nodes(view)?.into_iter();
        let running =
            BTreeSet::from_iter(running.filter(|one| !one.state.is_down).map(|one| one.node));
        let (mut state, mut hints) = (before.clone(), Vec::new());
        let edited = BTreeSet::from_iter(edits.keys().map(|key| setting_of(key)));
        for setting in &edited {
            let value = self.edited(&state, setting, edits)?;
            self.require_no_override(&state, setting, &value, &running)?;
            let is_unset = value.is_empty();
            state.command(setting, value, &running);
            let givers = state.givers(setting).into_iter().filter(|_| is_unset);
            let givers = Vec::from_iter(givers.map(|(node, _)| node));
            hints.extend((!givers.is_empty()).then(|| {
                format!(
                    "the configuration of {} still gives {setting}; remove it there too",
                    names(&givers)
                )
            }));
        }
        self.check_everywhere(&state, &edited)?;
        if LOGIN_SOURCES
            .iter()
            .any(|(_, address)| state.commanded.contains_key(*address))
            && !resource::is_login_required(view)?
        {
            hints.push(
                "a login source turns authentication on, so every client must then log in"
                    .to_owned(),
            );
        }
        let change = (state != before).then(|| stored.write(&state, &self.vault));
        let mut effects = self.effects(&before, &state);
        effects.hints.extend(hints);
        Ok((change.transpose()?, effects))
    }

    /// Returns the value that a command has given to a key, if nodes inherit another one.
    fn overridden(&self, view: &dyn MetadataView, key: &str) -> Result<Option<String>> {
        let (_, state) = self.read(view)?;
        let is_active =
            self.normalized(state.commanded.clone()).get(key) == self.inherited(&state).get(key);
        Ok(state.commanded.get(key).filter(|_| !is_active).cloned())
    }

    /// Returns the value that a command gives to a setting.
    fn edited(&self, state: &State, setting: &str, edits: &Edits) -> Result<Values> {
        let edits = Vec::from_iter(edits.iter().filter(|(key, _)| setting_of(key) == setting));
        // Editing one key copies the section's other keys from the active value. Unsetting does not copy them while a
        // holder's configuration gives the section, because the copies would remain after it is removed there.
        let is_copied =
            edits.iter().any(|(_, text)| text.is_some()) || state.givers(setting).is_empty();
        let mut value = if is_copied {
            part(&state.active(&Values::new()), setting)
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
        if let Some((_, address)) = LOGIN_SOURCES.iter().find(|(name, _)| *name == setting)
            && !value.is_empty()
            && !value.contains_key(*address)
        {
            return Err(Invalid(format!(
                "{setting} needs {address}; to remove the whole section, run `clusterctl config unset {setting}`"
            ))
            .into());
        }
        let new = self.normalized(value.clone());
        for (address, secret) in BOUND_SECRETS {
            let has_secret = new.get(secret).is_some_and(|text| !text.is_empty());
            let [from, to] =
                [&old, &new].map(|values| values.get(address).map(|url| url.to_lowercase()));
            let is_moved = to.is_some() && from != to;
            if has_secret && is_moved && edits.iter().all(|(key, _)| *key != secret) {
                return Err(AdminError::Precondition(format!(
                    "changing {address} would send the stored {secret} to another server; give {secret} again in the \
                     same command"
                )));
            }
        }
        Ok(value)
    }

    /// Refuses a value that a running holder's configuration would override.
    fn require_no_override(
        &self,
        state: &State,
        setting: &str,
        value: &Values,
        running: &BTreeSet<NodeId>,
    ) -> Result<()> {
        let value = self.normalized(value.clone());
        let mut givers = state.givers(setting).into_iter();
        match givers.find(|(node, given)| running.contains(node) && *given != value) {
            Some((node, _)) if !value.is_empty() => Err(AdminError::Precondition(format!(
                "the configuration of node {node} gives another value for {setting}, and would override this one; \
                 change it there, or remove it from every node's configuration first"
            ))),
            _ => Ok(()),
        }
    }

    /// Checks the values of each holder, and those of a node that only inherits.
    fn check_everywhere(&self, state: &State, edited: &BTreeSet<&str>) -> Result<()> {
        let refused = self.refused.get();
        let reports = state.reports.values().map(|report| &report.values);
        for own in [&Values::new()].into_iter().chain(reports) {
            let mut values = state.active(own);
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
    pub(crate) fn settings(&self) -> Result<&Settings> {
        let missing =
            || AdminError::Internal("the settings service is not running on this node".to_owned());
        self.settings.as_deref().ok_or_else(missing)
    }

    /// Activates the settings that this node has applied, so that a change holds as soon as it is confirmed.
    pub fn refresh_settings(&self) {
        // The settings job meets the same error, and reports it.
        drop(self.settings.as_ref().map(|settings| settings.refresh()));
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
        replanning(|| async {
            match self.try_edits(principal, &edits).await {
                Err(AdminError::Conflict) => Ok(None),
                outcome => outcome.map(Some),
            }
        })
        .await
    }

    async fn try_edits(&self, principal: &Principal, edits: &Edits) -> Result<Change> {
        let mut effects = Effects::default();
        let prepared = self.prepare(principal, |view| {
            let change;
            (change, effects) = self.settings()?.edit(view, principal, edits)?;
            let secrets = edits.iter().filter(|(key, _)| keys::is_secret(key));
            let mut proposal = Proposal {
                last: change.map(Command::ChangeResources),
                hidden: secrets.filter_map(|(_, text)| text.as_deref()).collect(),
                ..Proposal::default()
            };
            proposal.hint(effects.hints.iter().chain(&effects.weakened).cloned());
            Ok(proposal)
        });
        let mut prepared = prepared.await?;
        prepared.planner.note(effects.notes);
        for name in effects.new_secrets {
            prepared.planner.change(ResourceChange {
                kind: Commanded::NAME.to_owned(),
                name,
                action: "update".to_owned(),
                fields: Vec::new(),
            });
        }
        self.commit(principal, prepared).await
    }

    /// Validates a document's settings as `config set` does, and adds the resulting changes to the shared values.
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
                    "{key} is a secret and cannot be set from a file; write {HIDDEN:?} to leave it unchanged, or use \
                     `clusterctl config set`"
                ))
                .into());
            }
            edits.insert(put.name, Some(value));
        }
        let deletes = (command.deletes).extract_if(.., |delete| delete.kind == Commanded::NAME);
        edits.extend(deletes.map(|delete| (delete.name, None)));
        // An entry that equals the stored value is still a change if a shared value overrides it.
        let is_kept =
            |one: &&mut AppliedResource| one.kind == Commanded::NAME && one.action == "keep";
        for kept in changes.listed.iter_mut().filter(is_kept) {
            if let Some(value) = self.settings()?.overridden(view, &kept.name)? {
                edits.insert(kept.name.clone(), Some(value));
                "update".clone_into(&mut kept.action);
            }
        }
        if !edits.is_empty() {
            let (change, effects) = self.settings()?.edit(view, principal, &edits)?;
            let change = change.unwrap_or_default();
            command.puts.extend(change.puts);
            command.deletes.extend(change.deletes);
            changes.hint(effects.hints);
            changes.warnings.extend(harms(effects.weakened));
            changes.notes.extend(effects.notes);
        }
        Ok(())
    }
}
