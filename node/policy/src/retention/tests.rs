use metadata::command::{Publish, RestoreTag, TagUpdate, TagUpdates};
use metadata::ids::{LogIndex, Timestamp};
use metadata::log::MetadataLog as _;
use metadata::policy::{Pulls, image_name};
use metadata::query::Attachments;
use metadata::testing::images::Images;
use proptest::collection::vec;
use proptest::test_runner::{Config, RngSeed};
use proto::resource::{LastPull, RetentionRule};

use super::*;

const DAY_MS: u64 = 86_400_000;
const TODAY: u64 = 100;

fn tag(name: &str) -> Tag {
    Tag::parse(name).unwrap()
}

fn on(day: u64, images: &Images) -> &Images {
    images.log.set_wall_clock(Timestamp(day * DAY_MS));
    images
}

/// Log time is so far on that the wall clock decides.
fn today() -> Times {
    let now = Now {
        unix_ms: TODAY * DAY_MS,
        log_time: metadata::ids::LogTime(u64::MAX),
        offset_ms: 0,
    };
    Times {
        now,
        pulls_known_since: Stamp::default(),
    }
}

fn push(images: &Images, day: u64, name: &str) {
    on(day, images).push(images.image(name, &[], &[name]));
}

fn import(images: &Images, tags: &[(&str, u64)]) {
    let update = |(name, unix_ms): &(&str, u64)| TagUpdate {
        tag: tag(name),
        digest: Some(Images::digest(name)),
        exists: false,
        source_time: Some(Timestamp(*unix_ms)),
    };
    on(TODAY, images).apply(Command::Publish(Publish {
        manifests: tags
            .iter()
            .map(|(name, _)| images.image(name, &[], &[]))
            .collect(),
        repositories: vec![TagUpdates {
            repository: images.name.clone(),
            tags: tags.iter().map(update).collect(),
        }],
        ..Publish::default()
    }));
}

fn pull(images: &Images, day: u64, body: &str) {
    let name = image_name(&images.name, &Images::digest(body));
    images.apply(
        resource::put::<Pulls>(
            &name,
            LastPull {
                unix_ms: day * DAY_MS,
                count: 1,
                log_time_ms: Some(day * DAY_MS),
            },
            None,
        )
        .unwrap(),
    );
}

fn rule(keep_last: u64, pushed_days: u64, pulled_days: u64) -> RetentionRule {
    RetentionRule {
        keep_last,
        pushed_within_ms: pushed_days * DAY_MS,
        pulled_within_ms: pulled_days * DAY_MS,
        ..RetentionRule::default()
    }
}

fn deleted(images: &Images, rule: RetentionRule) -> Vec<String> {
    images.apply(resource::put::<Retentions>("app *", rule, None).unwrap());
    let times = today();
    let decisions = plan(&images.log.snapshot(), &images.name, times)
        .unwrap()
        .decisions;
    let mut deleted = Vec::from_iter(
        decisions
            .iter()
            .filter(|one| one.is_deleted)
            .map(|one| one.tag.to_string()),
    );
    deleted.sort();
    deleted
}

/// Carries out the plan, and returns the tags that are left.
fn run(images: &Images) -> Vec<Tag> {
    let times = today();
    for command in commands(
        &images.name,
        &plan(&images.log.snapshot(), &images.name, times).unwrap(),
    ) {
        images.apply(Command::ExpireTags(command));
    }
    query::tags(&images.log.snapshot(), &images.name, None, 99)
        .unwrap()
        .unwrap()
}

#[test]
fn images_in_use_are_kept_however_many_pulls_other_repositories_have() {
    // With few records the plan scans them all, and with many it looks up each tag.
    for foreign_pulls in [1, 50] {
        let images = Images::new("app");
        for name in ["pulled", "stale", "unused"] {
            push(&images, 1, name);
        }
        images.push(images.image("platform", &[], &[]));
        images.push(images.index("inner", &["platform"], &[]));
        images.push(images.index("outer", &["inner"], &["nested"]));
        pull(&images, TODAY - 6, "pulled");
        pull(&images, TODAY - 8, "stale");
        pull(&images, TODAY - 1, "platform");
        for number in 0..foreign_pulls {
            let other = RepositoryName::parse(&format!("other{number}")).unwrap();
            let last = LastPull {
                unix_ms: TODAY * DAY_MS,
                count: 1,
                log_time_ms: None,
            };
            let name = image_name(&other, &Images::digest("unused"));
            images.apply(resource::put::<Pulls>(&name, last, None).unwrap());
        }
        assert_eq!(deleted(&images, rule(0, 0, 0)), ["stale", "unused"]);
        let opted_out = RetentionRule {
            ignores_pulls: true,
            ..rule(0, 0, 0)
        };
        assert_eq!(
            deleted(&images, opted_out),
            ["nested", "pulled", "stale", "unused"]
        );
    }
}

#[test]
fn a_rewind_under_a_wrong_clock_does_not_age_its_tag() {
    for rewound_on in [TODAY + 10, TODAY - 10] {
        let images = Images::new("app");
        push(&images, TODAY - 1, "older");
        push(&images, TODAY, "live");
        images.push(images.image("bad", &[], &["live"]));
        let back = TagUpdate {
            tag: tag("live"),
            digest: Some(Images::digest("live")),
            exists: true,
            source_time: Some(Timestamp(TODAY * DAY_MS)),
        };
        on(rewound_on, &images).apply(Command::Publish(Publish {
            repositories: vec![TagUpdates {
                repository: images.name.clone(),
                tags: vec![back],
            }],
            planned_at: metadata::view::MetadataView::applied(&images.log.snapshot()),
            ..Publish::default()
        }));
        let view = images.log.snapshot();
        let now = Now::read(&view, rewound_on.max(TODAY) * DAY_MS).unwrap();
        let newest = super::age::newest_first(&view, &images.name, now.unix_ms)
            .unwrap()
            .remove(0);
        assert_eq!(
            (newest.age_ms(now) / DAY_MS, newest.tag),
            (0, tag("live")),
            "{rewound_on}"
        );
    }
}

#[test]
fn owners_decide_only_the_tags_that_no_administrator_covers() {
    for (owner_keeps, left) in [
        (0, &["pr-1", "pr-2", "v1"][..]),
        (9, &["pr-1", "pr-2", "v1", "v2"]),
    ] {
        let images = Images::new("app");
        for name in ["pr-1", "pr-2", "v1", "v2"] {
            push(&images, 1, name);
        }
        let owners = RetentionRule {
            by_owner: true,
            ..rule(owner_keeps, 0, 0)
        };
        let immutable = proto::resource::ImmutableRule { by_owner: true };
        images.apply(resource::put::<Retentions>("* pr-*", rule(1, 0, 0), None).unwrap());
        images.apply(resource::put::<Retentions>("app *", owners, None).unwrap());
        images.apply(resource::put::<policy::Immutables>("app *1", immutable, None).unwrap());
        assert_eq!(
            run(&images),
            Vec::from_iter(left.iter().map(|name| tag(name)))
        );
    }
}

#[test]
fn untagged_images_expire_with_their_platforms_unless_they_are_in_use() {
    let images = Images::new("app");
    let all = ["own", "shared", "pinned", "again", "old", "new"];
    all[..4]
        .iter()
        .for_each(|body| images.push(images.image(body, &[], &[])));
    images.push(images.index("old", &["own", "shared"], &["latest"]));
    images.push(images.index("new", &["shared"], &["latest"]));
    pull(&images, TODAY, "pinned");
    let rule = RetentionRule {
        untagged_ms: 1000,
        ..RetentionRule::default()
    };
    images.apply(resource::put::<Retentions>(&format!("app {UNTAGGED}"), rule, None).unwrap());
    let left = || {
        all.map(|body| {
            query::manifest(&images.log.snapshot(), &images.name, &Images::digest(body))
                .unwrap()
                .is_some()
        })
    };
    run(&images);
    assert_eq!(left(), [true; 6]);
    images.apply(Command::Tick(metadata::command::Tick {
        previous_sequence: 0,
        elapsed_ms: 2000,
    }));
    let times = today();
    let stale = commands(
        &images.name,
        &plan(&images.log.snapshot(), &images.name, times).unwrap(),
    )
    .remove(0);
    images.push(images.image("again", &[], &[]));
    images.log.apply(Command::ExpireTags(stale)).unwrap();
    assert_eq!(left(), [true; 6]);
    assert_eq!(run(&images), [tag("latest")]);
    assert_eq!(left(), [false, true, true, true, false, true]);
}

#[test]
fn imported_tags_keep_their_times_and_those_of_one_moment_stay_together() {
    let images = Images::new("app");
    push(&images, 50, "own");
    import(
        &images,
        &[
            ("1.10", 60 * DAY_MS),
            ("1.9", 40 * DAY_MS),
            ("a", DAY_MS),
            ("b", DAY_MS + 1500),
            ("c", DAY_MS + 3000),
        ],
    );
    assert_eq!(deleted(&images, rule(2, 0, 0)), ["1.9", "a", "b", "c"]);
    assert!(deleted(&images, rule(4, 0, 0)).is_empty());
    assert_eq!(
        deleted(&images, rule(0, 45, 0)),
        ["1.9", "a", "b", "c", "own"]
    );
    assert_eq!(deleted(&images, rule(0, 0, 10)), ["own"]);
}

#[test]
fn tags_that_were_copied_one_by_one_push_out_nothing() {
    for subject in ["sync:old", "import"] {
        let images = Images::new("app");
        push(&images, 1, "own");
        for name in ["1.10", "1.8", "1.9"] {
            let put = Command::PutManifest(images.image(name, &[], &[name]));
            futures::executor::block_on(on(2, &images).log.propose(put, subject, runtime::now()))
                .unwrap();
        }
        assert!(deleted(&images, rule(1, 0, 0)).is_empty());
        push(&images, 3, "2.0");
        assert_eq!(
            deleted(&images, rule(1, 0, 0)),
            ["1.10", "1.8", "1.9", "own"]
        );
    }
}

#[test]
fn a_restored_tag_stays_and_pushes_out_nothing() {
    let images = Images::new("app");
    (1..=3).for_each(|day| push(&images, day, &format!("v{day}")));
    let (repository, planned_at) = (images.name.clone(), LogIndex(u64::MAX));
    images.apply(Command::ExpireTags(ExpireTags::new(
        repository.clone(),
        vec![tag("v1")],
        planned_at,
    )));
    on(4, &images).apply(Command::RestoreTag(RestoreTag {
        repository,
        tag: tag("v1"),
        revision: None,
    }));
    assert_eq!(deleted(&images, rule(1, 0, 0)), ["v2"]);
}

proptest::proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(31), cases: 100, ..Config::default() })]

    /// Each tag is an index, perhaps in another, over platforms and layers that others share.
    #[test]
    fn what_a_rule_keeps_stays_whole(
        pushes in vec((vec(0..6_u8, 1..3), proptest::bool::ANY, 0..TODAY), 1..8),
        pulls in vec((0..6_u8, 0..TODAY), 0..3),
        (keep_last, pushed_days, pulled_days) in (0..4_u64, 0..30_u64, 0..30_u64),
    ) {
        let images = Images::new("app");
        for (number, (platforms, is_nested, day)) in pushes.iter().enumerate() {
            let (name, inner) = (format!("t{number}"), format!("inner{number}"));
            let bodies = Vec::from_iter(std::collections::BTreeSet::from_iter(platforms).iter().map(|one| format!("p{one}")));
            let mut children = Vec::from_iter(bodies.iter().map(String::as_str));
            for body in &children {
                on(*day, &images).push(images.image(body, &["base", &format!("layer of {body}")], &[]));
            }
            if *is_nested {
                images.push(images.index(&inner, &children, &[]));
                children = vec![&inner];
            }
            images.push(images.index(&name, &children, &[&name]));
        }
        let pulls = std::collections::BTreeMap::from_iter(pulls);
        pulls.iter().for_each(|(platform, day)| pull(&images, *day, &format!("p{platform}")));
        let doomed = deleted(&images, rule(keep_last, pushed_days, pulled_days));
        let tags = doomed.iter().map(|name| tag(name)).collect();
        images.apply(Command::ExpireTags(ExpireTags::new(images.name.clone(), tags, LogIndex(u64::MAX))));
        let within = |day: u64, days: u64| days > 0 && TODAY - day <= days;
        for (number, (platforms, _, day)) in pushes.iter().enumerate() {
            let is_kept = (pushes.len() - number) as u64 <= keep_last
                || within(*day, pushed_days)
                || within(*day, pulled_days)
                || platforms.iter().flat_map(|one| pulls.get(one)).any(|day| within(*day, pulled_days));
            let name = format!("t{number}");
            assert_eq!(doomed.contains(&name), !is_kept, "{name}");
            let left = query::closure(&images.log.snapshot(), &images.name, [Images::digest(&name)], Attachments::None, usize::MAX).unwrap();
            assert_eq!(left.absent.is_empty(), is_kept, "{name}");
        }
    }
}

#[test]
fn a_clock_that_was_ahead_at_an_import_does_not_age_its_tags() {
    let images = Images::new("app");
    // They arrive on day 100 by the node's clock, which is then put back to day 92.
    import(&images, &[("new", 91 * DAY_MS), ("old", 80 * DAY_MS)]);
    images.apply(resource::put::<Retentions>("app *", rule(0, 5, 0), None).unwrap());
    let mut times = today();
    times.now.unix_ms = 92 * DAY_MS;
    let plan = plan(&images.log.snapshot(), &images.name, times).unwrap();
    let deleted = plan.decisions.iter().filter(|one| one.is_deleted);
    assert_eq!(Vec::from_iter(deleted.map(|one| one.tag.as_str())), ["old"]);
}
