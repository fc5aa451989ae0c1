//! What image sets keep.

use proto::resource::SetMember;

use crate::command::{
    ChangeResources, CollectManifests, Command, DeleteManifest, DeleteTag, ExpireTags,
    Precondition, Publish, TagUpdate, TagUpdates,
};
use crate::entry::Entry;
use crate::imageset::{self, Keeps};
use crate::keep::{Deleter, Reasons};
use crate::response::{Rejection, Response};
use crate::testing::{World, digest, manifest, reference, repository, tag};
use crate::view::MetadataView as _;
use crate::{query, resource};

fn set_member(world: &mut World, member: Option<SetMember>) {
    let mut change = ChangeResources::default();
    imageset::change_member(&world.view, ("plant", "image"), |_| Ok(member), &mut change).unwrap();
    world.done(Command::ChangeResources(change));
}

/// The index `index` with the platform `child` and the referrer `signature`, which a set names.
fn world(named_tag: &str, by_owner: bool) -> World {
    world_at(5, named_tag, by_owner)
}

fn world_at(level: u32, named_tag: &str, by_owner: bool) -> World {
    let mut world = World::at_level(level);
    let (mut index, mut signature) = (
        manifest("a", "index", &[], &["v1"]),
        manifest("a", "signature", &[], &[]),
    );
    (index.facts.manifests, signature.facts.subject) =
        (vec![reference("child")], Some(digest("index")));
    [manifest("a", "child", &[], &[]), index, signature]
        .into_iter()
        .for_each(|one| world.push(one));
    let member = SetMember {
        repository: "a".to_owned(),
        tag: named_tag.to_owned(),
        digest: digest("index").to_string(),
        by_owner,
        ..SetMember::default()
    };
    set_member(&mut world, Some(member));
    world
}

fn is_kept(world: &mut World, subject: &str, command: Command) -> bool {
    let entry = Entry {
        request: None,
        proposed_at: Default::default(),
        subject: subject.to_owned(),
        command,
    };
    match world.enter(&entry).response {
        Response::Rejected(rejection) => {
            assert_eq!(rejection, Rejection::Kept("plant".to_owned()));
            true
        }
        _ => false,
    }
}

fn delete(body: &str) -> Command {
    Command::DeleteManifest(DeleteManifest {
        repository: repository("a"),
        digest: digest(body),
    })
}

fn expire(world: &World, overrides_owners: bool) -> Command {
    Command::ExpireTags(ExpireTags {
        overrides_owners,
        ..ExpireTags::new(repository("a"), vec![tag("v1")], world.view.applied())
    })
}

fn has(world: &World, body: &str) -> bool {
    query::manifest(&world.view, &repository("a"), &digest(body))
        .unwrap()
        .is_some()
}

#[test]
fn only_people_delete_what_a_set_names() {
    let untag = TagUpdate {
        tag: tag("v1"),
        digest: None,
        exists: true,
        source_time: None,
    };
    let commands = [
        delete("index"),
        delete("child"),
        Command::DeleteTag(DeleteTag {
            repository: repository("a"),
            tag: tag("v1"),
            precondition: Precondition::None,
        }),
        Command::Publish(Publish {
            repositories: vec![TagUpdates {
                repository: repository("a"),
                tags: vec![untag],
            }],
            planned_at: world("v1", false).view.applied(),
            ..Publish::default()
        }),
    ];
    for command in commands {
        let mut world = world("v1", false);
        for subject in ["upstream:hub", "sync:main", "snapshot:hq"] {
            assert!(
                is_kept(&mut world, subject, command.clone()),
                "{subject} {command:?}"
            );
        }
        assert!(!is_kept(&mut world, "user:ann", command));
    }
}

#[test]
fn a_signature_is_not_evicted_but_can_be_withdrawn() {
    let mut world = world("v1", false);
    assert!(is_kept(&mut world, "upstream:hub", delete("signature")));
    assert!(!is_kept(&mut world, "snapshot:hq", delete("signature")));
}

#[test]
fn an_owners_set_yields_only_to_the_administrators_retention() {
    for (by_owner, overrides_owners, stays) in [
        (false, false, true),
        (false, true, true),
        (true, false, true),
        (true, true, false),
    ] {
        let mut world = world("v1", by_owner);
        let command = expire(&world, overrides_owners);
        assert_eq!(is_kept(&mut world, "retention", command), stays);
        assert_eq!(has(&world, "child"), stays);
    }
}

#[test]
fn a_digest_outlasts_its_tag_and_garbage_collection_until_it_leaves_the_set() {
    let mut world = world("", false);
    world.done(expire(&world, false));
    assert_eq!(world.tag_of("a", "v1"), None);
    for stays in [true, false] {
        world.pass_ms(5);
        let unneeded = query::unneeded_manifests(&world.view, 0, None, 100)
            .unwrap()
            .into_iter()
            .map(|item| item.manifest);
        world.apply(Command::CollectManifests(CollectManifests {
            epoch: 0,
            min_age_ms: 0,
            manifests: unneeded.collect(),
        }));
        assert_eq!(has(&world, "index"), stays);
        if stays {
            set_member(&mut world, None);
        }
    }
    assert_eq!(
        resource::list::<Keeps>(&world.view, "", None, 1).unwrap(),
        []
    );
}

#[test]
fn from_level_6_the_cause_decides_and_agrees_with_the_reasons() {
    for deleter in [Deleter::Person, Deleter::Pruning, Deleter::Eviction] {
        for body in ["index", "child", "signature"] {
            // Each subject would mean the opposite without a cause.
            let subject = if deleter == Deleter::Person {
                "upstream:hub"
            } else {
                "a new job"
            };
            let mut world = world_at(6, "v1", true);
            let name = repository("a");
            let reasons = Reasons::of(&world.view, &name)
                .unwrap()
                .of_manifest(digest(body), 9)
                .unwrap();
            let is_stopped = reasons.iter().any(|reason| reason.stops(deleter));
            let stays = deleter == Deleter::Eviction
                || (deleter == Deleter::Pruning && body != "signature");
            let command = delete(body).caused_by(deleter);
            assert_eq!(command.feature_level(), 6);
            assert_eq!(
                [is_kept(&mut world, subject, command), is_stopped],
                [stays; 2],
                "{deleter:?} {body}"
            );
        }
    }
}

#[test]
fn plans_ignore_a_removed_set_whose_members_are_still_stored() {
    let (mut world, name) = (world_at(6, "v1", false), repository("a"));
    let set = proto::resource::ImageSet {
        images: vec!["a:v1".to_owned()],
        ..Default::default()
    };
    world.done(resource::put::<imageset::ImageSets>("plant", set, None).unwrap());
    assert_eq!(imageset::named(&world.view, &name).unwrap().len(), 2);
    assert_eq!(
        imageset::any_keeper(&world.view, "a ").unwrap().unwrap(),
        "plant"
    );

    world.done(resource::delete::<imageset::ImageSets>("plant", None));
    assert_eq!(imageset::named(&world.view, &name).unwrap(), []);
    assert_eq!(imageset::any_keeper(&world.view, "a ").unwrap(), None);
}
