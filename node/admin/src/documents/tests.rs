use std::assert_matches;

use metadata::command::Command;
use metadata::testing::images::Images;
use proptest::test_runner::{Config, RngSeed};

use super::*;

fn owner(patterns: &[&str]) -> Authority {
    Authority::Owner {
        name: "user:ann".to_owned(),
        patterns: patterns.iter().map(|text| text.parse().unwrap()).collect(),
    }
}

fn apply(state: &Images, who: &Authority, text: &str, prunes: bool) -> Result<Vec<String>> {
    let (view, mut planner) = (state.log.snapshot(), crate::plan::Planner::default());
    let planned = changes(
        &view,
        (who, &Review::default()),
        parse::resources(&[("", text)])?,
        prunes,
    )?;
    let comparison = comparison::Comparison {
        states: [&view, &state_after(&view, &planned.command)],
        authority: Some(who),
        is_named: false,
        intent: &comparison::Intent::default(),
        // With another login source, the users of these tests need no local accounts.
        logins: &access::AccessOptions {
            certificate_login: true,
            ..access::AccessOptions::default()
        },
        now_ms: 0,
    };
    planner.warn(planned.warnings);
    compare(&comparison, &planned.command, &mut planner)?;
    state.apply(Command::ChangeResources(planned.command));
    Ok([planned.notes, planner.finish().warnings].concat())
}

fn names(state: &Images, who: &Authority, kind: &str) -> Vec<String> {
    get(&state.log.snapshot(), who, &[kind.to_owned()], false)
        .unwrap()
        .into_iter()
        .map(|one| one.name)
        .collect()
}

fn administered() -> Images {
    let state = Images::new("shop/app");
    let text = "
        scan = [{repositories='shop/*', block='high', exempt='robot:shop.signer'}, {repositories='bank/*'}]
        quota = [{repositories='shop/*', limit='1GB'}, {repositories='bank/*', limit='1GB'}]
        robot = [{name='shop.global'}]
        membership = [{member='robot:shop.member', group='admins'}]
        grant = [{subject='robot:shop.later', role='push', repositories='*'}, {subject='user:ann', role='owner', repositories='shop/*'}]";
    apply(&state, &Authority::Admin, text, false).unwrap();
    state
}

#[test]
fn an_owner_changes_nothing_of_the_administrators() {
    let (state, ann) = (administered(), owner(&["shop/*"]));
    for text in [
        "scan = [{repositories='shop/*'}]",
        "scan = [{repositories='shop/*', by_owner=true}]",
        "immutable = [{repositories='shop*'}]",
        "quota = [{repositories='shop/a', limit='9GB'}]",
        "quota = []",
        "grant = [{subject='robot:shop.a', role='owner', repositories='shop/a/*'}]",
        "grant = [{subject='user:ann', role='admin', repositories='shop/*'}]",
        "grant = [{subject='anonymous', role='push', repositories='shop/*'}]",
        "membership = [{member='ann', group='admins'}]",
        "allowed-host = [{host='a.test'}]",
        "robot = [{name='shop.global'}]",
        "robot = [{name='shop.later'}]",
        "robot = [{name='shop.member'}]",
        "robot = [{name='shop.signer'}]",
        "robot = [{name='bank.ci', team='bank/*'}]",
        "robot = [{name='shop.ci', issuer='https://a.test', audience='a', claims='sub=b'}]",
    ] {
        let refusal = apply(&state, &ann, text, true);
        assert_matches!(
            refusal,
            Err(AdminError::Forbidden(_) | AdminError::Denied(_)),
            "{text}: {refusal:?}"
        );
    }
    for kind in ["scan", "quota"] {
        assert_eq!(names(&state, &ann, kind), ["shop/*"]);
        assert!(removal(&state.log.snapshot(), &ann, kind, "shop/*").is_err());
    }
    assert!(names(&state, &owner(&["*"]), "robot").is_empty());
}

#[test]
fn each_side_prunes_only_its_own() {
    let (state, ann) = (administered(), owner(&["shop/*"]));
    let grant =
        |user| format!("grant = [{{subject='user:{user}', role='pull', repositories='shop/a'}}]");
    apply(&state, &ann, &grant("bob"), true).unwrap();
    apply(&state, &ann, &grant("eve"), true).unwrap();
    assert_eq!(
        names(&state, &ann, "grant"),
        ["user:ann:owner:shop/*", "user:eve:pull:shop/a"]
    );
    let warnings = apply(&state, &Authority::Admin, "grant = []", true).unwrap();
    assert!(warnings[0].contains("not pruned"));
    assert_eq!(
        names(&state, &Authority::Admin, "grant"),
        ["user:eve:pull:shop/a"]
    );
}

#[test]
fn a_side_gets_only_its_own_and_is_warned_of_crossing_over() {
    let (state, ann) = (administered(), owner(&["shop/*"]));
    apply(
        &state,
        &ann,
        "robot = [{name='shop.ci'}]\nimmutable = [{repositories='shop/*'}]",
        false,
    )
    .unwrap();
    let mine = |who| {
        Vec::from_iter(
            get(&state.log.snapshot(), who, &[], true)
                .unwrap()
                .into_iter()
                .map(|one| one.name),
        )
    };
    assert_eq!(mine(&ann), ["shop/* *", "shop.ci"]);
    assert!(
        mine(&Authority::Admin).len() == 8
            && mine(&ann)
                .iter()
                .all(|name| !mine(&Authority::Admin).contains(name))
    );
    for (text, is_warned) in [
        (
            "immutable = [{repositories='shop/*', by_owner=true}]",
            false,
        ),
        ("immutable = [{repositories='shop/a', by_owner=true}]", true),
        ("immutable = [{repositories='shop/*'}]", true),
    ] {
        let warnings = apply(&state, &Authority::Admin, text, false).unwrap();
        assert_eq!(
            warnings.iter().any(|one| one.contains("by_owner")),
            is_warned,
            "{text}"
        );
    }
    let warnings = apply(&state, &Authority::Admin, "robot = []", true).unwrap();
    assert!(warnings.len() == 2 && warnings[0].contains("were not compared"));
    assert!(warnings[1].contains("robot shop.global is not in the file"));
}

#[test]
fn an_owner_reserves_robot_names_only_within_their_namespace() {
    let (state, ann) = (administered(), owner(&["shop/*"]));
    for robot in ["blog.ci", "shop.eu.ci"] {
        let text = format!(
            "grant = [{{subject='robot:{robot}', role='pull', repositories='shop/base'}}]
             scan = [{{repositories='shop/{robot}', block='high', exempt='robot:{robot}'}}]"
        );
        apply(&state, &ann, &text, false).unwrap();
    }
    assert!(
        apply(
            &state,
            &owner(&["blog/*"]),
            "robot = [{name='blog.ci'}]",
            false
        )
        .is_ok()
    );
    assert!(
        apply(
            &state,
            &owner(&["shop/eu/*"]),
            "robot = [{name='shop.eu.ci'}]",
            false
        )
        .is_err()
    );
}

#[test]
fn owning_more_of_the_same_gives_no_more_room() {
    let (state, ann) = (administered(), owner(&["shop/*", "shop/**", "shop/a*"]));
    let robots = |count| {
        Vec::from_iter((0..count).map(|n| format!("[[robot]]\nname='shop.r{n}'\n"))).concat()
    };
    apply(&state, &ann, &robots(100), false).unwrap();
    assert_matches!(
        apply(&state, &ann, &robots(101), false),
        Err(AdminError::Precondition(_))
    );
}

#[test]
fn a_narrower_team_shares_the_room_unless_an_administrator_made_it() {
    let (state, bob) = (administered(), owner(&["shop/eu/*"]));
    let robots =
        Vec::from_iter((0..100).map(|n| format!("[[robot]]\nname='shop.r{n}'\n"))).concat();
    apply(&state, &owner(&["shop/*"]), &robots, false).unwrap();
    let handover =
        "grant = [{subject='user:eve', role='owner', repositories='shop/*', by_owner=true}]";
    apply(&state, &Authority::Admin, handover, true).unwrap();
    let grant = "grant = [{subject='user:bob', role='owner', repositories='shop/eu/*'}]";
    for (who, has_room) in [(owner(&["shop/*"]), false), (Authority::Admin, true)] {
        apply(&state, &who, grant, false).unwrap();
        assert_eq!(
            apply(&state, &bob, "robot = [{name='shop.eu.ci'}]", false).is_ok(),
            has_room
        );
    }
}

#[test]
fn a_second_team_with_the_same_prefix_draws_a_warning() {
    for (user, pattern, warnings) in [
        ("bob", "shop-*", 1),
        ("bob", "shop/*", 0),
        ("ann", "shop", 0),
    ] {
        let text =
            format!("grant = [{{subject='user:{user}', role='owner', repositories='{pattern}'}}]");
        assert_eq!(
            apply(&administered(), &Authority::Admin, &text, false)
                .unwrap()
                .len(),
            warnings
        );
    }
}

#[test]
fn only_owners_are_limited_in_long_calls() {
    let [ann, bob, cat] = ["ann", "bob", "cat"].map(|name| Authority::Owner {
        name: name.to_owned(),
        patterns: Vec::new(),
    });
    let take_two = |who: &Authority| [(); 2].map(|()| who.long_call().unwrap());
    let of_ann = take_two(&ann);
    assert!(ann.long_call().is_err(), "one owner has two turns");
    let _of_bob = take_two(&bob);
    assert!(cat.long_call().is_err(), "all owners have four turns");
    assert!(Authority::Admin.long_call().is_ok());
    drop(of_ann);
    assert!(ann.long_call().is_ok() && cat.long_call().is_ok());
}

#[test]
fn a_quota_without_a_unit_draws_a_warning() {
    for (limit, warnings) in [("500", 1), ("'500'", 1), ("'500B'", 0), ("0", 0)] {
        let text = format!("quota = [{{repositories='a', limit={limit}}}]");
        assert_eq!(
            apply(&administered(), &Authority::Admin, &text, false)
                .unwrap()
                .len(),
            warnings
        );
    }
}

fn warnings_of(state: &Images, text: &str) -> Vec<String> {
    let lists = parse::resources(&[("", text)]).unwrap();
    let planned = changes(
        &state.log.snapshot(),
        (&Authority::Admin, &Review::default()),
        lists,
        false,
    );
    let mut planner = crate::plan::Planner::default();
    planner.warn(planned.unwrap().warnings);
    planner.finish().warnings
}

#[test]
fn an_empty_value_draws_a_warning_even_if_nothing_changes() {
    let sync = "name='a', from='https://a.test', repositories='a'";
    for (kind, rest, key, value) in [
        ("immutable", "repositories='a'", "tags", "''"),
        ("retention", "repositories='a', keep_last=1", "tags", "' '"),
        ("retention", "repositories='a'", "keep_tags", "['v*', '']"),
        ("retention", "repositories='a'", "keep_tags", "'v*,'"),
        ("scan", "repositories='a'", "block", "''"),
        ("robot", "name='ci'", "team", "''"),
        ("sync", sync, "tags", "[]"),
    ] {
        let state = Images::new("a");
        let text = format!("{kind} = [{{{rest}, {key}={value}}}]");
        let first = warnings_of(&state, &text);
        assert!(first.len() == 1 && first[0].contains(key), "{text}");
        apply(&state, &Authority::Admin, &text, false).unwrap();
        assert_eq!(warnings_of(&state, &text), first);

        let listed = get(&state.log.snapshot(), &Authority::Admin, &[], false).unwrap();
        let printed = format!(r#"{{"{kind}": [{}]}}"#, listed[0].json);
        assert_eq!(warnings_of(&state, &printed), [""; 0]);
    }
}

#[test]
fn what_clusterctl_sends_for_omitted_flags_draws_no_warning() {
    let text = r#"{
        "retention": [{"repositories": "a", "tags": "*", "keep_last": 1, "pushed_within": null, "keep_tags": []}],
        "scan": [{"repositories": "a", "every": null, "block": null, "allow": []}],
        "imageset": [{"name": "a", "images": ["a:v1"], "platforms": [], "regions": []}],
        "robot": [{"name": "ci", "description": ""}]
    }"#;
    assert_eq!(warnings_of(&Images::new("a"), text), [""; 0]);
}

proptest::proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(36), cases: 1000, ..Config::default() })]

    #[test]
    fn nothing_that_an_owner_writes_reaches_further(owned in "[a/*]{1,3}", wanted in "[a/*]{1,4}", filler in "[az/]{0,3}") {
        for (kind, rest) in [("immutable", ""), ("scan", ""), ("retention", ", keep_last=1"), ("grant", ", subject='user:b', role='owner'")] {
            let text = format!("{kind} = [{{repositories='{wanted}'{rest}}}]");
            let is_accepted = changes(&MemoryView::new(), (&owner(&[&owned]), &Review::default()), parse::resources(&[("", &text)]).unwrap(), false).is_ok();
            assert!(!is_accepted || oci::glob_matches(&owned, &wanted.replace('*', &filler)));
            assert!(is_accepted || !oci::glob_matches(&owned, &wanted.replace('*', "z")));
        }
    }
}
