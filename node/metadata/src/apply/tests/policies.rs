use std::assert_matches;
use std::collections::BTreeMap;

use oci::{Digest, Tag, glob_matches};
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proto::resource::{ImmutableRule, Quota};

use crate::command::{ChangeResources, Command, ExpireTags};
use crate::fingerprint::fingerprint;
use crate::ids::LogIndex;
use crate::policy::{self, Immutables, QuotaBlobs, QuotaUsages, Quotas};
use crate::response::{Rejection, Response};
use crate::testing::random::{Proposer, REPOSITORIES, entry, first_commands};
use crate::testing::{World, digest, manifest, repository, tag};
use crate::view::MetadataView as _;
use crate::{query, resource};

fn immutable(name: &str) -> Command {
    resource::put::<Immutables>(name, ImmutableRule::default(), None).unwrap()
}

fn quota(name: &str, limit_bytes: u64) -> Command {
    resource::put::<Quotas>(name, Quota { limit_bytes }, None).unwrap()
}

/// From the manifests alone.
fn needed_bytes(world: &World, pattern: &str) -> u64 {
    let (view, mut blobs) = (&world.view, BTreeMap::new());
    for name in query::repositories(view, None, usize::MAX)
        .unwrap()
        .iter()
        .filter(|name| glob_matches(pattern, name.as_str()))
    {
        for manifest in query::manifest_digests(view, name, None).unwrap() {
            for blob in query::references(view, name, &manifest)
                .unwrap()
                .unwrap()
                .blobs
            {
                blobs.insert(blob, query::blob(view, &blob).unwrap().unwrap().size_bytes);
            }
        }
    }
    blobs.values().sum()
}

/// Takes the steps that are due, and returns how many those were and what is counted.
fn settle(world: &mut World) -> (usize, BTreeMap<String, u64>) {
    let usages =
        |world: &World| resource::list::<QuotaUsages>(&world.view, "", None, usize::MAX).unwrap();
    for steps in 0.. {
        let before = usages(world);
        before
            .iter()
            .for_each(|usage| world.done(Command::CountQuota(usage.name.clone())));
        if usages(world) == before {
            return (
                steps,
                before
                    .into_iter()
                    .map(|usage| (usage.body.repositories, usage.body.used_bytes))
                    .collect(),
            );
        }
    }
    unreachable!()
}

fn pinned(world: &World) -> Vec<(&'static str, Tag, Digest)> {
    let tags = |name| {
        query::tags_with_prefix(&world.view, &repository(name), "v1")
            .unwrap()
            .into_iter()
            .map(move |(tag, digest)| (name, tag, digest))
    };
    REPOSITORIES.into_iter().flat_map(tags).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(22), ..ProptestConfig::default() })]

    #[test]
    fn seeks_find_the_rules_that_a_walk_finds(rules in btree_set("[ab/*]{1,4}( v)?", 0..12), name in "[ab]{1,2}(/[ab])?") {
        let mut world = World::new();
        rules.iter().for_each(|rule| world.done(immutable(rule)));
        let found = policy::matching::<Immutables>(&world.view, &repository(&name)).unwrap();
        let mut found = Vec::from_iter(found.iter().map(|rule| &rule.name));
        found.sort();
        prop_assert_eq!(found, Vec::from_iter(rules.iter().filter(|rule| glob_matches(policy::patterns(rule).0, &name))));
    }

    #[test]
    fn any_commands_keep_quotas_exact_and_immutable_tags_in_place(choices in vec(any::<(u8, [u8; 6])>(), 60..120), start in 0_usize..60) {
        let (mut world, mut proposer, mut sequence) = (World::empty(), Proposer::default(), 0);
        first_commands().into_iter().for_each(|command| drop(world.apply(command)));
        for (step, choice) in choices.into_iter().enumerate() {
            if step == start {
                [quota("a*", 1 << 20), quota("a", 30), immutable("a* v1*")].into_iter().for_each(|rule| world.done(rule));
                settle(&mut world);
            }
            let (before, used_before) = (pinned(&world), needed_bytes(&world, "a"));
            for command in proposer.commands(&world.view, choice) {
                sequence += 1;
                proposer.observe(&world.enter(&entry(sequence, command)).response);
            }
            if step >= start {
                let (after, counted) = (pinned(&world), settle(&mut world));
                prop_assert!(before.iter().all(|one| after.contains(one)));
                prop_assert_eq!(counted, (0, ["a", "a*"].map(|pattern| (pattern.to_owned(), needed_bytes(&world, pattern))).into()));
                prop_assert!(needed_bytes(&world, "a") <= used_before.max(30));
            }
        }
    }
}

#[test]
fn a_new_quota_counts_in_steps_and_a_removed_one_leaves_nothing() {
    let (mut world, blobs) = (
        World::new(),
        Vec::from_iter((0..30).map(|number| format!("blob {number}"))),
    );
    let blobs = Vec::from_iter(blobs.iter().map(String::as_str));
    blobs.iter().for_each(|blob| world.push_blob("other", blob));
    let manifests = (0..20)
        .map(|number| manifest(&format!("a/r{number}"), "m", &blobs, &[]))
        .collect();
    world.done(Command::Publish(crate::command::Publish {
        manifests,
        ..Default::default()
    }));
    world.done(quota("a/*", 1));
    let (steps, counted) = settle(&mut world);
    assert_eq!((steps, counted["a/*"]), (2, needed_bytes(&world, "a/*")));
    world.done(resource::delete::<Quotas>("a/*", None));
    settle(&mut world);
    assert_eq!(settle(&mut world).1, BTreeMap::new());
    assert_eq!(
        resource::list::<QuotaBlobs>(&world.view, "", None, 1).unwrap(),
        []
    );
}

#[test]
fn retention_takes_no_tag_that_moved_or_became_immutable_since_its_plan() {
    let mut world = World::new();
    world.push(manifest("a", "old", &[], &["moved", "pinned", "stale"]));
    let planned_at = world.view.applied();
    let expire = |tags: &[&str]| {
        Command::ExpireTags(ExpireTags::new(
            repository("a"),
            tags.iter().map(|name| tag(name)).collect(),
            planned_at,
        ))
    };
    world.push(manifest("a", "new", &[], &["moved"]));
    world.done(immutable("a pinned"));
    assert_matches!(
        world.rejected(expire(&["stale", "moved"])),
        Rejection::PreconditionFailed { .. }
    );
    assert_matches!(
        world.rejected(expire(&["stale", "pinned"])),
        Rejection::Immutable { .. }
    );
    world.done(expire(&["stale"]));
    assert_eq!(
        ["stale", "pinned"].map(|name| world.tag_of("a", name)),
        [None, Some(digest("old"))]
    );
}

#[test]
fn one_stale_resource_rejects_all_changes() {
    let mut world = World::new();
    let before = fingerprint(&world.view).unwrap();
    let put =
        |name, expected| resource::put_command::<Quotas>(name, Quota::default(), expected).unwrap();
    let changes = ChangeResources {
        puts: vec![put("a", None), put("b", Some(LogIndex(1)))],
        deletes: Vec::new(),
    };
    assert_matches!(
        world.apply(Command::ChangeResources(changes)),
        Response::Rejected(Rejection::StaleResource { .. })
    );
    assert_eq!(fingerprint(&world.view).unwrap(), before);
}
