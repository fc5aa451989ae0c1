use std::assert_matches;

use crate::backup::tests::carry_over;
use crate::command::{Command, Precondition, PutManifest, RecordEvent};
use crate::entry::Entry;
use crate::event::{self, ChainFault, Event, EventRetention};
use crate::ids::{LogIndex, Timestamp};
use crate::resource::{self, ABSENT, Kind, LoginRequired, SINGLETON};
use crate::response::{Rejection, Response};
use crate::testing::{World, digest, manifest, tag};
use crate::view::MetadataView as _;
use crate::{codec, key};

struct Note<const KEPT: bool>;

impl<const KEPT: bool> Kind for Note<KEPT> {
    type Body = String;
    const NAME: &'static str = if KEPT { "note" } else { "scratch" };
    const IN_BACKUPS: bool = KEPT;

    fn redact(_: String) -> String {
        "redacted".to_owned()
    }

    fn summary(body: &String) -> String {
        body.clone()
    }
}

fn note(name: &str, expected: Option<LogIndex>) -> Command {
    resource::put::<Note<true>>(name, "secret".to_owned(), expected).unwrap()
}

fn world() -> World {
    World::at_level(3)
}

fn by(world: &mut World, subject: &str, command: Command) -> Response {
    let entry = Entry {
        proposed_at: Timestamp(7),
        subject: subject.to_owned(),
        request: None,
        command,
    };
    let decoded = codec::decode_entry(codec::encode_entry(&entry)).unwrap();
    assert_eq!(decoded, entry);
    world.enter(&entry).response
}

fn events(world: &World) -> Vec<Event> {
    let chain = event::chain(&world.view).unwrap();
    let get = |sequence| event::get(&world.view, sequence).unwrap().unwrap();
    (chain.removed + 1..=chain.last).map(get).collect()
}

#[test]
fn a_resource_changes_only_from_its_expected_revision() {
    let mut world = world();
    world.done(note("a", Some(ABSENT)));
    let first = world.view.applied();
    let stale = Rejection::StaleResource { current: first };
    assert_eq!(world.rejected(note("a", Some(ABSENT))), stale);
    let delete = |expected| resource::delete::<Note<true>>("a", expected);
    assert_eq!(world.rejected(delete(Some(LogIndex(1)))), stale);
    world.done(note("a", Some(first)));
    let stored = resource::get::<Note<true>>(&world.view, "a")
        .unwrap()
        .unwrap();
    assert_eq!(
        (stored.created, stored.revision),
        (first, world.view.applied())
    );
    assert_eq!(resource::revision(&world.view).unwrap(), stored.revision);
    assert_eq!(by(&mut world, "", delete(None)), Response::Done);
    let absent = Rejection::StaleResource { current: ABSENT };
    assert_eq!(world.rejected(delete(None)), absent);
}

#[test]
fn a_backup_has_the_events_and_the_kinds_that_ask_for_it() {
    let mut world = world();
    world.done(note("a", None));
    world.done(resource::put::<Note<false>>("a", String::new(), None).unwrap());
    let restored = World {
        view: carry_over(&world.view),
    };
    assert!(
        resource::get::<Note<true>>(&restored.view, "a")
            .unwrap()
            .is_some()
    );
    assert_eq!(
        resource::get::<Note<false>>(&restored.view, "a").unwrap(),
        None
    );
    assert_eq!(events(&restored), events(&world));
}

#[test]
fn accepted_changes_are_events_with_their_principal_and_without_secrets() {
    let mut old = World::new();
    old.push_blob("a", "layer");
    assert_eq!(events(&old), [], "nodes of level 2 write none");

    let mut world = world();
    world.push_blob("a", "layer");
    let push = |layer| Command::PutManifest(manifest("a", "image", &[layer], &["v1"]));
    by(&mut world, "user:ann", push("missing"));
    by(&mut world, "user:ann", push("layer"));
    by(&mut world, "clusterctl", note("n", None));
    let action = RecordEvent {
        action: "member.add".to_owned(),
        target: "4".to_owned(),
        detail: "voter".to_owned(),
        ..RecordEvent::default()
    };
    by(&mut world, "clusterctl", Command::RecordEvent(action));
    let line = |e: &Event| {
        format!(
            "{} {} {} {:?} {}",
            e.principal, e.action, e.target, e.tags, e.detail
        )
    };
    let events = events(&world);
    assert_eq!(events[0].action, "blob.push");
    assert_eq!(
        events[1..].iter().map(line).collect::<Vec<_>>(),
        [
            "user:ann manifest.push a [\"v1\"] ",
            "clusterctl note.put n [] redacted",
            "clusterctl member.add 4 [] voter",
        ]
    );
    assert_eq!(events[1].digest, digest("image").to_string());
}

#[test]
fn a_deleted_manifest_names_its_tags_from_level_6() {
    let names = Vec::from_iter((10..40).map(|number| format!("v{number}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    for (level, tags, named, detail) in
        [(5, 2, 0, ""), (6, 2, 2, ""), (6, 30, 20, "30 tags in all")]
    {
        let mut world = World::at_level(level);
        for tag in names[..tags].chunks(1) {
            world.push(manifest("a", "image", &[], tag));
        }
        world.delete_manifest("a", "image");
        let event = events(&world).pop().unwrap();
        assert_eq!(
            (&*event.action, &*event.detail),
            ("manifest.delete", detail)
        );
        assert_eq!(event.tags, names[..named]);
    }
}

#[test]
fn retention_bounds_the_table_by_count_and_age() {
    let mut world = world();
    for _ in 0..10 {
        world.done(note("a", None));
    }
    let retention = EventRetention {
        max_events: 4,
        max_age_ms: 60_000,
    };
    world.done(resource::put::<EventRetention>(SINGLETON, retention, None).unwrap());
    world.pass_ms(50_000);
    world.done(note("a", None));
    let sequences =
        |world: &World| Vec::from_iter(events(world).iter().map(|event| event.sequence));
    assert_eq!(sequences(&world), [9, 10, 11, 12]);
    world.pass_ms(20_000);
    assert_eq!(sequences(&world), [12]);
}

#[test]
fn verification_names_the_event_that_was_removed_or_altered() {
    for sequence in 1..=3 {
        let forged = |mut event: Event| {
            event.principal = "user:else".to_owned();
            prost::Message::encode_to_vec(&event)
        };
        let mut world = world();
        (0..3).for_each(|_| world.done(note("a", None)));
        assert_eq!(event::verify(&world.view).unwrap(), None);
        for (value, fault) in [
            (
                event::get(&world.view, sequence).unwrap().map(forged),
                ChainFault::Altered(sequence),
            ),
            (Some(vec![0xff]), ChainFault::Altered(sequence)),
            (None, ChainFault::Missing(sequence)),
        ] {
            let applied = world.view.applied();
            world
                .view
                .commit([(key::event(sequence), value)].into(), applied);
            assert_eq!(event::verify(&world.view).unwrap(), Some(fault));
        }
    }
}

#[test]
fn a_write_without_a_principal_is_rejected_after_auth_is_enabled() {
    let mut world = world();
    world.done(resource::put::<LoginRequired>(SINGLETON, LoginRequired {}, None).unwrap());
    let push = Command::PutManifest(manifest("a", "image", &[], &["v1"]));
    let refused = Response::Rejected(Rejection::LoginRequired);
    assert_eq!(by(&mut world, "", push.clone()), refused);
    assert_eq!(by(&mut world, "anonymous", push), Response::ManifestPut);
}

#[test]
fn a_create_only_push_moves_no_tag() {
    let mut world = world();
    let mut push = |body, tags: &[&str], inner| {
        let put = PutManifest {
            precondition: Precondition::CreateOnly(Box::new(inner)),
            ..manifest("a", body, &[], tags)
        };
        by(&mut world, "robot:ci", Command::PutManifest(put))
    };
    for _ in 0..2 {
        assert_eq!(
            push("one", &["v1"], Precondition::None),
            Response::ManifestPut
        );
    }
    let denied = Response::Rejected(Rejection::OverwriteDenied(tag("v1")));
    assert_eq!(push("two", &["v2", "v1"], Precondition::None), denied);
    let failed = Response::Rejected(Rejection::PreconditionFailed { current: None });
    assert_eq!(push("two", &["v2"], Precondition::Exists), failed);
    assert_eq!(world.tag_of("a", "v2"), None);
}

#[test]
fn a_push_that_may_only_create_moves_the_tags_of_attachments_from_level_7() {
    let attestations = format!("sha256-{}.att", "a".repeat(64));
    for (level, name, is_moved) in [
        (6, &*attestations, false),
        (7, &attestations, true),
        (7, "sha256-a.att", false),
    ] {
        let mut world = World::at_level(level);
        world.push(manifest("a", "one", &[], &[name]));
        let put = PutManifest {
            precondition: Precondition::CreateOnly(Box::new(Precondition::None)),
            ..manifest("a", "two", &[], &[name])
        };
        let response = by(&mut world, "robot:ci", Command::PutManifest(put));
        assert_eq!(
            response == Response::ManifestPut,
            is_moved,
            "{level} {name}"
        );
    }
}

#[test]
fn another_media_type_counts_as_moving_the_tags_from_level_4() {
    let retyped = |precondition| {
        Command::PutManifest(PutManifest {
            media_type: oci::MediaType::parse(oci::media_type::DOCKER_MANIFEST).unwrap(),
            precondition,
            ..manifest("a", "chart", &[], &[])
        })
    };
    let create_only = || retyped(Precondition::CreateOnly(Box::new(Precondition::None)));
    let rule =
        || resource::put::<crate::policy::Immutables>("a v*", Default::default(), None).unwrap();
    let [mut old, mut new] = [3, 4].map(|level| {
        let mut world = World::at_level(level);
        world.push(manifest("a", "chart", &[], &["v1"]));
        world
    });
    assert_eq!(
        new.rejected(create_only()),
        Rejection::OverwriteDenied(tag("v1"))
    );
    assert_eq!(
        by(&mut new.clone(), "", retyped(Precondition::None)),
        Response::ManifestPut
    );
    new.done(rule());
    assert_matches!(
        new.rejected(retyped(Precondition::None)),
        Rejection::Immutable { .. }
    );
    new.push(manifest("a", "chart", &[], &["v1", "v2"]));

    // A node of level 3 applies it, so all must.
    old.done(rule());
    assert_eq!(by(&mut old, "", create_only()), Response::ManifestPut);
}

#[test]
fn pushes_displace_no_administrative_event_from_level_4() {
    let kept = |world: &World, before| {
        Vec::from_iter(
            event::kept::before(&world.view, before)
                .unwrap()
                .map(|event| event.unwrap().sequence),
        )
    };
    let [old, mut new] = [3, 4].map(|level| {
        let mut world = World::at_level(level);
        let retention = EventRetention {
            max_events: 4,
            max_age_ms: 60_000,
        };
        world.done(resource::put::<EventRetention>(SINGLETON, retention, None).unwrap());
        (0..5).for_each(|_| world.done(note("a", None)));
        for _ in 0..20 {
            by(
                &mut world,
                "user:ci",
                Command::PutManifest(manifest("a", "image", &[], &["v1"])),
            );
        }
        world
    });
    assert!(kept(&old, u64::MAX).is_empty());
    assert_eq!(
        (kept(&new, u64::MAX), kept(&new, 5)),
        (vec![6, 5, 4, 3], vec![4, 3])
    );
    assert_eq!(
        kept(
            &World {
                view: carry_over(&new.view)
            },
            u64::MAX
        ),
        [6, 5, 4, 3]
    );

    let (key, mut forged) = (
        key::resource(event::kept::Events::NAME, &event::kept::name(4)),
        new.view.clone(),
    );
    let mut value = forged.get(&key).unwrap().unwrap();
    let at = value
        .windows(8)
        .position(|window| window == b"redacted")
        .unwrap();
    value[at] = b'R';
    forged.commit([(key.clone(), Some(value))].into(), forged.applied());
    assert_eq!(
        event::verify(&forged).unwrap(),
        Some(ChainFault::Altered(4))
    );
    forged.commit([(key, None)].into(), forged.applied());
    assert_eq!(
        event::verify(&forged).unwrap(),
        Some(ChainFault::Missing(4))
    );

    new.pass_ms(70_000);
    assert!(kept(&new, u64::MAX).is_empty());
}

#[test]
fn what_users_do_to_their_own_accounts_is_not_administrative() {
    for (principal, action, target, detail, expected) in [
        ("user:ann", "user.put", "ann", "", false),
        ("user:root", "user.put", "ann", "", true),
        ("user:ann", "sso-identity.put", "ann", "", true),
        ("user:ann", "token.put", "id", "for user:ann", false),
        ("user:root", "token.put", "id", "for robot:ci", true),
        ("user:ann", "token.delete", "id", "", false),
        ("robot:ci", "release.put", "r", "", false),
        ("user:root", "grant.delete", "g", "", true),
    ] {
        let [principal, action, target, detail] =
            [principal, action, target, detail].map(str::to_owned);
        let event = Event {
            principal,
            action,
            target,
            detail,
            ..Event::default()
        };
        assert_eq!(
            event::kept::is_administrative(&event),
            expected,
            "{event:?}"
        );
    }
}
