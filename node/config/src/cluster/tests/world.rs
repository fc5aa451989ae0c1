//! Holders with real configurations on one log in memory.

use std::sync::Arc;

use access::{Access, AccessOptions};
use admin::settings::{Participant, Schema as _, Settings};
use admin::{Admin, AdminError, Peers, Principal};
use fixture::Fixture;
use metadata::command::{Command, RegisterNode, RemoveNode, SetNodeState};
use metadata::ids::{LogIndex, NodeId};
use metadata::profile::{FEATURE_LEVEL, NodeProfile};
use metadata::view::MetadataView as _;
use proto::admin::{ChangeSettingsRequest, ListedSetting};

use crate::Config;

pub(super) fn load(text: &str) -> Config {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    crate::load(Some(file.path()), [], &[]).unwrap().config
}

struct NoPeers;

#[async_trait::async_trait]
impl Peers for NoPeers {
    async fn await_revision(&self, _: LogIndex) -> Vec<NodeId> {
        Vec::new()
    }

    async fn login_sources(&self) -> Vec<(NodeId, Option<Vec<String>>)> {
        Vec::new()
    }
}

pub(super) struct Holder {
    pub(super) id: NodeId,
    pub(super) file: String,
    pub(super) is_down: bool,
    pub(super) settings: Arc<Settings>,
    own: Config,
}

impl Holder {
    pub(super) fn config(&self) -> Config {
        self.own.with_values(&self.settings.values().get()).unwrap()
    }

    pub(super) fn value(&self, key: &str) -> String {
        let value = self.settings.values().get().get(key).cloned();
        value.unwrap_or_else(|| self.own.defaults()[key].clone())
    }
}

pub(super) struct World {
    pub(super) holders: Vec<Holder>,
    is_chart: bool,
    fixture: Fixture,
    admin: Admin,
    last_id: u64,
}

impl World {
    pub(super) async fn new(files: &[&str]) -> World {
        World::of(files, false, 0).await
    }

    /// Starts a cluster that has just reached the feature level of the settings. `absent` more holders never start.
    pub(super) async fn of(files: &[&str], is_chart: bool, absent: usize) -> World {
        let fixture = Fixture::default();
        let (vault, clock) = (fixture.vault.clone(), fixture.work.clock().clone());
        let access = Access::new(fixture.log(), vault, AccessOptions::default(), clock);
        let (access, work) = (Arc::new(access.unwrap()), fixture.work.clone());
        let mut world = World {
            holders: Vec::new(),
            is_chart,
            admin: Admin::start(fixture.log(), access, Arc::new(NoPeers), work),
            fixture,
            last_id: 0,
        };
        let ids = Vec::from_iter(files.iter().map(|_| world.register()));
        for _ in 0..absent {
            world.register();
        }
        let holders = ids.into_iter().zip(files);
        world.holders = holders.map(|(id, file)| world.start(id, file)).collect();
        world.settle().await;
        world
    }

    fn register(&mut self) -> NodeId {
        self.last_id += 1;
        let node = NodeId(self.last_id);
        if self.disk_of(node).is_none() {
            self.apply(Command::RegisterNode(RegisterNode {
                node,
                http_address: format!("127.0.0.{node}:5000"),
                grpc_address: format!("127.0.0.{node}:5100"),
                disk_id: format!("disk-{node}"),
                profile: NodeProfile {
                    feature_level: FEATURE_LEVEL,
                    ..NodeProfile::default()
                },
            }));
        }
        node
    }

    fn disk_of(&self, node: NodeId) -> Option<String> {
        let record = metadata::query::node(&self.fixture.images.log.snapshot(), node);
        record.unwrap().map(|record| record.disk_id)
    }

    fn apply(&self, command: Command) {
        self.fixture.images.apply(command);
    }

    fn start(&self, id: NodeId, file: &str) -> Holder {
        let (own, log) = (load(file), Arc::new(self.fixture.images.log.on_node(id)));
        let node = Participant {
            is_complete: self.is_chart,
            ..own.participant(self.disk_of(id).unwrap())
        };
        let (vault, values) = (self.fixture.vault.clone(), own.own_values().unwrap());
        Holder {
            id,
            file: file.to_owned(),
            is_down: false,
            settings: Settings::new(log, vault, Box::new(own.clone()), node, values).unwrap(),
            own,
        }
    }

    pub(super) fn running(&self) -> impl DoubleEndedIterator<Item = &Holder> {
        self.holders.iter().filter(|holder| !holder.is_down)
    }

    /// Runs the job on every holder, with the holder at `position` among the running ones as the leader.
    pub(super) async fn lead(&self, position: usize) {
        let leader = self.running().nth(position % self.running().count());
        self.fixture.images.log.set_leader(leader.unwrap().id);
        for holder in self.running().rev().chain(self.running()) {
            holder.settings.update().await.unwrap();
        }
    }

    async fn settle(&self) {
        self.lead(0).await;
    }

    pub(super) async fn restart(&mut self, position: usize, file: &str) {
        let id = self.holders[position].id;
        self.apply(Command::SetNodeState(SetNodeState::down(id, false)));
        self.holders[position] = self.start(id, file);
        self.settle().await;
    }

    pub(super) async fn stop(&mut self, position: usize) {
        self.holders[position].is_down = true;
        let id = self.holders[position].id;
        self.apply(Command::SetNodeState(SetNodeState::down(id, true)));
        self.settle().await;
    }

    pub(super) async fn join(&mut self, file: &str) {
        let id = self.register();
        self.holders.push(self.start(id, file));
        self.settle().await;
    }

    pub(super) async fn remove(&mut self, position: usize) {
        let node = self.holders.remove(position).id;
        self.apply(Command::RemoveNode(RemoveNode { node }));
        self.settle().await;
    }

    fn admin(&self) -> Admin {
        let settings = self.running().next().unwrap().settings.clone();
        self.admin.clone().with_settings(settings)
    }

    async fn change(&self, request: ChangeSettingsRequest) -> Result<Vec<String>, AdminError> {
        let admin = self.admin();
        let change = admin
            .change_settings(&Principal::Operator, &request)
            .await?;
        self.settle().await;
        Ok(change.warnings)
    }

    pub(super) async fn set(&self, key: &str, value: &str) -> Result<Vec<String>, AdminError> {
        let set = [(key.to_owned(), value.to_owned())].into();
        let unset = Vec::new();
        self.change(ChangeSettingsRequest { set, unset }).await
    }

    pub(super) async fn unset(&self, key: &str) -> Result<Vec<String>, AdminError> {
        let (set, unset) = (Default::default(), vec![key.to_owned()]);
        self.change(ChangeSettingsRequest { set, unset }).await
    }

    pub(super) async fn list(&self) -> Vec<ListedSetting> {
        let listed = self.admin().list_settings(&Principal::Operator).await;
        listed.unwrap().settings
    }

    pub(super) fn applied(&self) -> LogIndex {
        self.fixture.images.log.snapshot().applied()
    }

    /// Returns true if the text is anywhere in the replicated state.
    pub(super) fn stores(&self, text: &str) -> bool {
        let mut is_found = false;
        let scanned = (self.fixture.images.log.snapshot()).scan(b"", None, &mut |_, value| {
            is_found |= String::from_utf8_lossy(value).contains(text);
            std::ops::ControlFlow::Continue(())
        });
        scanned.unwrap();
        is_found
    }
}
