//! The settings that hold for the whole cluster. Each holder reports its own configuration, and every node inherits
//! what its configuration omits.

mod commands;
mod effects;
mod inspection;
pub mod keys;
mod rule;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use access::vault::Vault;
use metadata::command::Command;
use metadata::feature_level::{self, SETTINGS_LEVEL};
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, MetadataLog};
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::resource::{ABSENT, Invalid};
use metadata::view::MetadataView;
use parking_lot::Mutex;
use runtime::{Job, Live, Shutdown};

pub use self::keys::Values;
use self::keys::{part, replace};
use self::rule::{Report, State, settings_in};
pub(crate) use self::store::{Commanded, SECRETS, Shared};
use self::store::{Stored, UNREADABLE};
use crate::{AdminError, Result, deadline};

/// What the configuration's format knows about the cluster keys.
pub trait Schema: Send + Sync + 'static {
    /// Returns the default of every cluster key.
    fn defaults(&self) -> Values;

    /// Rewrites a value so that equal values have equal texts, such as `3600000` for `1h`.
    fn normalize(&self, key: &str, text: &str) -> std::result::Result<String, Invalid>;

    /// Checks that this node could run with these values.
    fn check(&self, values: &Values) -> std::result::Result<(), Invalid>;
}

/// How a node takes part in the cluster's settings.
#[derive(Clone, Debug, Default)]
pub struct Participant {
    /// The ID of the node's data directory.
    pub disk_id: String,
    /// True if the node's configuration counts. Edges and witnesses only inherit.
    pub reports: bool,
    /// True if the configuration describes the whole cluster, so that a join keeps nothing that it omits.
    pub is_complete: bool,
    /// True if the node enters an existing cluster when its data directory is empty.
    pub enrolls: bool,
    /// True if the node founds a cluster by itself, and so has nothing to wait for.
    pub is_alone: bool,
    /// True if the node uses nothing but its own configuration.
    pub ignores_stored: bool,
}

/// What the settings were last computed from. While it stays the same, there is nothing to do.
#[derive(PartialEq, Eq)]
struct Inputs {
    revision: LogIndex,
    holders: BTreeSet<NodeId>,
    /// True if the cluster knows this node with its current data directory.
    is_member: bool,
}

/// What the last refresh has found.
#[derive(Default)]
struct Memory {
    inputs: Option<Inputs>,
    /// True if this node's report is not stored yet.
    has_news: bool,
    /// True if the stored state differs from the derived one.
    is_outdated: bool,
}

/// Keeps one node's settings current.
pub struct Settings {
    log: Arc<dyn MetadataLog>,
    vault: Vault,
    schema: Box<dyn Schema>,
    defaults: Values,
    node: Participant,
    is_joining: bool,
    has_inherited: AtomicBool,
    /// A refresh reads the state while it holds this lock, so a reader of the state must not take it.
    memory: Mutex<Memory>,
    own: Live<Values>,
    values: Live<Values>,
    /// The settings that this node cannot use, each with the cause.
    refused: Live<BTreeMap<String, String>>,
    all_reported: Live<bool>,
}

impl Settings {
    /// Computes the settings from `own`, the valid values of this node's configuration, and from the node's state.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        vault: Vault,
        schema: Box<dyn Schema>,
        node: Participant,
        own: Values,
    ) -> Result<Arc<Settings>> {
        let is_new = log::read(&*log, |view| query::node(view, log.node_id()))?.is_none();
        let settings = Arc::new(Settings {
            defaults: schema.defaults(),
            is_joining: is_new && node.enrolls,
            has_inherited: AtomicBool::new(!is_new || node.is_alone || node.ignores_stored),
            memory: Mutex::default(),
            own: own.clone().into(),
            values: own.into(),
            refused: BTreeMap::new().into(),
            all_reported: false.into(),
            log,
            vault,
            schema,
            node,
        });
        settings.refresh()?;
        Ok(settings)
    }

    /// Returns the active values of this node, without the defaults.
    pub fn values(&self) -> &Live<Values> {
        &self.values
    }

    /// Replaces the values of this node's configuration, after a file has changed.
    pub fn set_own(&self, own: Values) -> Result<()> {
        self.own.set(own);
        self.memory.lock().inputs = None;
        self.refresh()
    }

    /// Returns why this node may not serve yet, or `None` if it has the cluster's settings.
    pub fn obstacle(&self) -> Option<String> {
        let has_inherited = || self.has_inherited.load(Ordering::Acquire);
        let may_serve = has_inherited() || (self.refresh().is_ok() && has_inherited());
        (!may_serve).then(|| "this node has not received the cluster's settings yet".to_owned())
    }

    /// Returns whether all initial holders have reported, so that no configuration is unknown.
    pub fn all_reported(&self) -> &Live<bool> {
        &self.all_reported
    }

    /// Returns true unless this node ignores the cluster's value of a setting, or cannot use it.
    pub fn follows(&self, setting: &str) -> bool {
        !self.node.ignores_stored && !self.refused.get().contains_key(setting)
    }

    /// Starts the job that applies changes, reports this node's configuration, and derives the shared values.
    pub fn start(self: &Arc<Self>, work: &Shutdown) {
        let action = "update the cluster's settings";
        let mut job = Job::new(work, "settings", action, Duration::ZERO).steady();
        let (settings, mut changes) = (self.clone(), work.jobs().changes());
        work.background(action, async move {
            loop {
                job.run(settings.update()).await;
                changes.next().await;
            }
        });
    }

    /// Runs one round of the job.
    #[crate::boxed]
    pub async fn update(&self) -> Result<()> {
        self.refresh()?;
        let is_due = {
            let memory = self.memory.lock();
            (memory.inputs.as_ref()).is_none_or(|inputs| inputs.is_member)
                && (memory.has_news || (memory.is_outdated && self.log.is_leader()))
        };
        let is_active = |view: &dyn MetadataView| feature_level::is_active(view, SETTINGS_LEVEL);
        if !is_due || !self.log.has_quorum() || !log::read(&*self.log, is_active)? {
            return Ok(());
        }
        match self.store().await {
            // The next round tries again after an election.
            Ok(()) | Err(AdminError::Unavailable(_)) => self.refresh(),
            Err(error) => Err(error),
        }
    }

    async fn store(&self) -> Result<()> {
        self.log.barrier(deadline()).await?;
        let change = log::read(&*self.log, |view| {
            Ok(self.read(view).and_then(|(stored, state)| {
                let is_changed = state != stored.state || stored.revision == ABSENT;
                let change = is_changed.then(|| stored.write(&state, &self.vault));
                change.transpose()
            }))
        })??;
        if let Some(change) = change {
            // A rejection means that another node was faster. Its change starts the next round.
            let command = Command::ChangeResources(change);
            self.log.propose(command, "", deadline()).await?;
        }
        Ok(())
    }

    /// Brings the active values up to date with this node's state. It is cheap if nothing has changed.
    pub fn refresh(&self) -> Result<()> {
        let mut memory = self.memory.lock();
        if self.node.ignores_stored {
            self.apply(Values::clone(&self.own.get()));
            return Ok(());
        }
        log::read(&*self.log, |view| Ok(self.refresh_from(view, &mut memory)))?
    }

    fn refresh_from(&self, view: &dyn MetadataView, memory: &mut Memory) -> Result<()> {
        let inputs = self.inputs(view)?;
        if memory.inputs.as_ref() == Some(&inputs) {
            return Ok(());
        }
        // This node's report counts before it is stored, so that a start without a quorum gives the same values.
        let (stored, state) = self.read(view)?;
        let (node, has_begun) = (self.log.node_id(), stored.revision != ABSENT);
        memory.is_outdated = state != stored.state || !has_begun;
        memory.has_news = state.reports.get(&node) != stored.state.reports.get(&node)
            || (stored.state.awaited.contains(&node) && self.node.reports);
        let own = self.own.get();
        let wanted = if has_begun {
            state.active(&own)
        } else {
            Values::clone(&own)
        };
        self.refused.set(self.apply(wanted));
        self.all_reported.set(state.awaited.is_empty());
        self.has_inherited
            .fetch_or(inputs.is_member, Ordering::Release);
        // A secret becomes readable without a change of the settings when it is encrypted again.
        memory.inputs =
            Some(inputs).filter(|one| !one.is_member || !stored.has_unreadable_secret());
        Ok(())
    }

    fn inputs(&self, view: &dyn MetadataView) -> Result<Inputs> {
        let (nodes, own) = (query::nodes(view)?, self.log.node_id());
        // A voter of a new cluster may not have registered yet.
        let mut holders = BTreeSet::from_iter(self.log.known_voters());
        for one in &nodes {
            holders.remove(&one.node);
            holders.extend((one.profile.blobs == BlobDuty::Hold).then_some(one.node));
        }
        holders.extend(self.node.reports.then_some(own));
        Ok(Inputs {
            revision: store::revision(view)?,
            holders,
            is_member: (nodes.iter())
                .any(|one| one.node == own && one.disk_id == self.node.disk_id),
        })
    }

    /// Returns the stored settings, and the state that follows from them with this node's report.
    fn read(&self, view: &dyn MetadataView) -> Result<(Stored, State)> {
        let own = &*self.own.get();
        let (stored, holders) = (Stored::read(view, &self.vault)?, self.inputs(view)?.holders);
        let (mut state, mut values) = (stored.state.clone(), own.clone());
        if stored.revision == ABSENT {
            state.awaited.clone_from(&holders);
        }
        // Without an encryption key, a setting that has a secret stays on this node.
        for (key, value) in own.iter().filter(|_| self.vault.key_ids().is_empty()) {
            if keys::is_secret(key) && !value.is_empty() {
                replace(&mut values, keys::setting_of(key), Values::new());
            }
        }
        let report = Report {
            values,
            disk_id: self.node.disk_id.clone(),
            is_complete: self.node.is_complete,
        };
        let own = self.node.reports.then(|| (self.log.node_id(), report));
        state.update(&holders, own, self.is_joining, &self.defaults);
        Ok((stored, state))
    }

    fn check(&self, values: &Values) -> std::result::Result<(), Invalid> {
        match values.iter().find(|(_, value)| *value == UNREADABLE) {
            Some((key, _)) => Err(store::unreadable(key)),
            None => self.schema.check(values),
        }
    }

    /// Activates the values. A setting that this node cannot use keeps its last value, and is returned with the
    /// cause.
    fn apply(&self, wanted: Values) -> BTreeMap<String, String> {
        let (current, mut refused) = (self.values.get(), BTreeMap::new());
        let mut valid = wanted.clone();
        if wanted != *current && self.check(&wanted).is_err() {
            valid.clone_from(&current);
            // Each setting is tried twice, because it may be valid only after a later one has changed.
            let settings = settings_in([&wanted, &*current]);
            for setting in settings.iter().chain(&settings) {
                let mut tried = valid.clone();
                replace(&mut tried, setting, part(&wanted, setting));
                refused.remove(setting);
                match (tried != valid).then(|| self.check(&tried)) {
                    Some(Err(cause)) => drop(refused.insert(setting.clone(), cause.0)),
                    _ => valid = tried,
                }
            }
        }
        if valid != *current {
            self.values.set(valid);
        }
        refused
    }
}
