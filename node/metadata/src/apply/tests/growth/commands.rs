use super::*;
use crate::event::{self, EventRetention};
use crate::ids::{LogTime, NodeId};
use crate::policy;

fn node_commands(state: &State) -> Vec<Command> {
    let revision = crate::placement::PlacementRules::load(&state.view)
        .unwrap()
        .revision;
    let (cluster_id, survivor) = ("f".repeat(32), NodeId(1));
    vec![
        testing::initialize(1, 1),
        Command::SetReplication(SetReplication {
            copies: 3,
            write_copies: 2,
        }),
        testing::upgraded(5, FEATURE_LEVEL),
        testing::set_state(1, testing::DOWN),
        Command::RemoveNode(RemoveNode { node: NodeId(4) }),
        Command::RecoverCluster(RecoverCluster {
            cluster_id,
            survivor,
        }),
        Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }),
        Command::RedeemToken(RedeemToken {
            token: 1,
            expires_at: LogTime(9),
            disk_id: "disk".to_owned(),
            address: "node".to_owned(),
        }),
        Command::LeaveBucket(true),
        Command::SetPlacementRules(SetPlacementRules {
            expected_revision: revision,
            rules: vec![("a".parse().unwrap(), Default::default())],
        }),
        Command::Tick(Tick {
            previous_sequence: 1,
            elapsed_ms: 1,
        }),
    ]
}

fn blob_commands(state: &mut State) -> Vec<Command> {
    let (upload, repair) = (
        state.ticket(TicketKind::Upload),
        state.ticket(TicketKind::Repair),
    );
    let (a, base, node) = (repository("a"), digest("base"), NodeId(3));
    vec![
        testing::open(TicketKind::Upload, 4),
        Command::RenewTickets(RenewTickets {
            tickets: vec![upload],
            ttl_ms: 99_000,
        }),
        Command::CloseTickets(CloseTickets {
            tickets: vec![upload],
        }),
        Command::CommitBlob(commit(upload, "a", "base", &[1, 2])),
        Command::StageBlob(commit(upload, "a", "new", &[1, 2])),
        mount("new"),
        Command::TouchBlob(TouchBlob {
            repository: a.clone(),
            digest: base,
        }),
        Command::UnlinkBlob(UnlinkBlob {
            repository: a,
            digest: digest("loose"),
        }),
        testing::place(repair, 4, "base"),
        Command::DropPlacement(DropPlacement { node, digest: base }),
        Command::ReportLost(ReportLost {
            node,
            digest: base,
            is_gone: true,
        }),
    ]
}

fn moving(state: &State, tags: impl Iterator<Item = String>, to: &str) -> Publish {
    let update = |name: String| TagUpdate {
        exists: query::tag(&state.view, &repository("a"), &tag(&name))
            .unwrap()
            .is_some(),
        tag: tag(&name),
        digest: Some(digest(to)),
        source_time: None,
    };
    Publish {
        repositories: vec![TagUpdates {
            repository: repository("a"),
            tags: tags.map(update).collect(),
        }],
        planned_at: state.view.applied(),
        ..Publish::default()
    }
}

fn restore(body: &str) -> RestoreManifest {
    RestoreManifest {
        repository: repository("a"),
        digest: digest(body),
    }
}

fn image_commands(state: &State) -> Vec<Command> {
    let now = state.view.applied();
    vec![
        Command::PutManifest(manifest("a", "new", &["base", "loose"], &["plain"])),
        Command::DeleteManifest(delete("plain")),
        untag("plain"),
        Command::RestoreManifest(restore("gone")),
        Command::RestoreTag(RestoreTag {
            repository: repository("a"),
            tag: tag("gone"),
            revision: None,
        }),
        Command::Publish(moving(state, ["plain".to_owned()].into_iter(), "popular")),
        Command::ExpireTags(ExpireTags::new(repository("a"), vec![tag("plain")], now)),
    ]
}

fn gc_commands(state: &mut State) -> Vec<Command> {
    state.push("untagged", &[]);
    let view = &state.view;
    let manifests = query::unneeded_manifests(view, 0, None, 1).unwrap();
    let links = query::unreferenced_links(view, None, 1).unwrap();
    let tags = query::deleted_tags(view, Default::default(), 0, &mut None, usize::MAX).unwrap();
    let blobs = vec![CondemnedBlob {
        digest: digest("loose"),
        condemned_since: LogTime(0),
    }];
    vec![
        step(1),
        Command::DeleteBlobs(DeleteBlobs {
            epoch: 0,
            quarantine_ms: 0,
            blobs,
        }),
        Command::PauseGc(PauseGc {
            reason: String::new(),
        }),
        Command::ResumeGc,
        Command::CollectManifests(CollectManifests {
            epoch: 0,
            min_age_ms: 0,
            manifests: vec![manifests[0].manifest],
        }),
        Command::RemoveLinks(RemoveLinks {
            epoch: 0,
            links: vec![links[0].1],
        }),
        Command::ForgetTags(ForgetTags {
            epoch: 0,
            tags: tags[..1].to_vec(),
        }),
    ]
}

fn resource_commands(state: &State) -> Vec<Command> {
    let put = resource::put_command::<EventRetention>("n", event::DEFAULT_RETENTION, None).unwrap();
    let text = || "text".to_owned();
    vec![
        Command::PutResource(put.clone()),
        resource::delete::<Quotas>("a", None),
        Command::ChangeResources(ChangeResources {
            puts: vec![put],
            deletes: Vec::new(),
        }),
        Command::RecordEvent(RecordEvent {
            action: text(),
            target: text(),
            detail: text(),
            ..RecordEvent::default()
        }),
        Command::Authorized(
            resource::revision(&state.view).unwrap(),
            Box::new(untag("plain")),
        ),
    ]
}

fn count_quota(state: &State) -> Command {
    let quota = resource::get::<Quotas>(&state.view, "a").unwrap().unwrap();
    Command::CountQuota(policy::quota_id(&quota))
}

fn recount(state: &State) -> Command {
    let revision = crate::placement::PlacementRules::load(&state.view)
        .unwrap()
        .revision;
    Command::RecountLinks(RecountLinks {
        revision,
        budget: 10,
    })
}

/// Reads and writes of each command, none of which is committed.
pub(super) fn costs(state: &mut State) -> Vec<(String, Growth, u64)> {
    let commands = [
        blob_commands(state),
        gc_commands(state),
        node_commands(state),
        image_commands(state),
        resource_commands(state),
    ];
    // These remove the first key of a list that has deleted ones behind it.
    let growth = |command: &Command| match command {
        Command::GcStep(_) | Command::RemoveLinks(_) | Command::UnlinkBlob(_) => Growth::Page,
        _ => Growth::None,
    };
    let mut table = Vec::from_iter(
        commands
            .iter()
            .flatten()
            .map(|command| (command.clone(), growth(command))),
    );
    table.extend([
        (recount(state), Growth::Page),
        (untag("main"), Growth::Page),
        // Its step is longer than the small state.
        (count_quota(state), Growth::Linear),
        (Command::DeleteManifest(delete("popular")), Growth::Linear),
    ]);
    let source = include_str!("../../../command.rs");
    let variants = source
        .split("pub enum Command {")
        .nth(1)
        .unwrap()
        .split("\n}")
        .next()
        .unwrap();
    let covered = BTreeSet::from_iter(
        table
            .iter()
            .map(|(command, _)| command.name())
            .chain(["Authorized", "Caused"].map(str::to_owned)),
    );
    assert_eq!(
        BTreeSet::from_iter(covered.iter().map(String::as_str)),
        names(variants, "    ")
    );

    let cost = |(command, growth): (Command, Growth)| {
        let (name, entry) = (command.name(), entry(command));
        let steps = state.steps(|view| {
            let mut overlay = Overlay::new(view);
            let response = apply(&mut overlay, LogIndex(view.applied().0 + 1), &entry).unwrap();
            assert_eq!(
                matches!(response, Response::Rejected(_)),
                name == "InitializeCluster",
                "{name}: {response:?}"
            );
            overlay.into_changes().len() as u64
        });
        (name, growth, steps)
    };
    table.into_iter().map(cost).collect()
}

fn numbered(state: &State, start: &'static str) -> impl Iterator<Item = String> + use<> {
    (0..state.size).map(move |n| format!("{start}{n}"))
}

/// In the order of their keys, which leaves the most deleted ones in front.
fn sorted(names: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    BTreeSet::from_iter(names).into_iter()
}

fn by_digest(state: &State) -> Vec<String> {
    let mut bodies = Vec::from_iter(numbered(state, "image "));
    bodies.sort_by_key(|body| digest(body));
    bodies
}

type MassChange = (&'static str, Skew, fn(&mut State));

pub(super) const MASS_CHANGES: [MassChange; 9] = [
    ("a rewind of tags", Skew::Live, |state| {
        state.run(Command::Publish(moving(
            state,
            sorted(numbered(state, "t")),
            "plain",
        )));
    }),
    ("a rewind of deletes", Skew::Deleted, |state| {
        let restored = by_digest(state).iter().map(|body| restore(body)).collect();
        state.run(Command::Publish(Publish {
            restored,
            ..Publish::default()
        }));
    }),
    ("an import", Skew::Collected, |state| {
        let manifests = numbered(state, "v")
            .map(|name| manifest("a", &name, &["base"], &[&name]))
            .collect();
        state.run(Command::Publish(Publish {
            manifests,
            ..Publish::default()
        }));
    }),
    ("an import that prunes", Skew::Live, |state| {
        let mut publish = moving(state, numbered(state, "v"), "plain");
        publish.removed = by_digest(state).iter().map(|body| delete(body)).collect();
        state.run(Command::Publish(publish));
    }),
    ("retention under a quota", Skew::Live, |state| {
        let images = by_digest(state)
            .into_iter()
            .map(|body| body.replace("image ", "v"));
        for name in images.chain(sorted(numbered(state, "t"))) {
            state.run(Command::ExpireTags(ExpireTags::new(
                repository("a"),
                vec![tag(&name)],
                state.view.applied(),
            )));
        }
    }),
    ("deleting an image with many tags", Skew::Live, |state| {
        drop(state.run(Command::DeleteManifest(delete("popular"))))
    }),
    ("deleting images one by one", Skew::Live, |state| {
        for body in by_digest(state) {
            state.run(Command::DeleteManifest(delete(&body)));
        }
    }),
    ("collection", Skew::Deleted, State::collect),
    ("forgetting tags", Skew::Collected, |state| {
        let tags =
            query::deleted_tags(&state.view, Default::default(), 0, &mut None, usize::MAX).unwrap();
        state.run(Command::ForgetTags(ForgetTags { epoch: 0, tags }));
    }),
];
