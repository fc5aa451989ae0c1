//! Reads names against a state with two teams.

use access::Rule;
use access::kinds::Grants;
use metadata::resource;
use metadata::testing::images::Images;

use super::*;

fn state() -> Images {
    let mut state = Images::new("shop/api");
    for name in ["shop/api", "bank/ledger", "r.test/literal"] {
        state.name = RepositoryName::parse(name).unwrap();
        state.push(state.image("image", &[], &["v1.2.0"]));
    }
    for subject in ["user:ann", "robot:ci", "group:devs", "group:ann"] {
        let rule = Rule::parse(subject, "pull", "shop/*").unwrap();
        state.apply(resource::put::<Grants>(&rule.name(), rule.grant(), None).unwrap());
    }
    state
}

fn read(text: &str, kind: NameKind, deletes: bool) -> NameReading {
    let reader = Reader {
        view: &state().log.snapshot(),
        caller: &Principal::Operator,
        cache: None,
    };
    let request = ReadNameRequest {
        text: text.to_owned(),
        kind: kind.into(),
        deletes,
        host: "r.test".to_owned(),
        suggests: true,
    };
    reader.read(&request).unwrap()
}

#[test]
fn only_this_registrys_host_is_dropped_and_a_literal_name_wins() {
    for (text, name, notes) in [
        ("r.test/shop/api:v1", "shop/api:v1", 1),
        ("R.test:443/shop/*", "shop/*", 1),
        ("r.test/literal:v1", "r.test/literal:v1", 0),
        ("r.test/lit*", "r.test/lit*", 0),
        ("other.test/shop/api", "other.test/shop/api", 0),
    ] {
        let reading = read(text, NameKind::Pattern, false);
        assert_eq!((&*reading.name, reading.notes.len()), (name, notes));
    }
}

#[test]
fn a_command_that_deletes_gets_only_a_suggestion() {
    for (text, kind) in [
        ("r.test/shop/api", NameKind::Pattern),
        ("shop/api:v1", NameKind::Repository),
    ] {
        let reading = read(text, kind, true);
        assert_eq!((&*reading.name, &*reading.suggestion), (text, "shop/api"));
    }
    assert_eq!(read(" Shop/API", NameKind::Pattern, true).name, "shop/api");
}

#[test]
fn a_target_that_is_no_image_stays_as_typed() {
    for text in ["/Srv/Images", "shop/* V*", "s3://Bucket/a", "20260101T00Z"] {
        assert_eq!(read(text, NameKind::Target, false).name, text);
    }
}

#[test]
fn a_name_that_matches_nothing_gets_the_nearest_one() {
    for (text, suggestion) in [
        ("shop/apj", "shop/api"),
        ("api:1.2.0", "shop/api:v1.2.0"),
        ("shop", "shop/*"),
        ("shpo/*", "shop/*"),
        ("shop/api/", "shop/api"),
        ("other.test:5000/shop/api", "shop/api"),
        ("shop/api:V1.2.0", "shop/api:v1.2.0"),
        ("shop/api:v1.*", ""),
        ("shop/api", ""),
        ("unrelated", ""),
    ] {
        let reading = read(text, NameKind::Pattern, false);
        assert_eq!(reading.suggestion, suggestion, "{text}");
    }
    assert_eq!(
        read("user:ci", NameKind::Actor, false).suggestion,
        "robot:ci"
    );
}

#[test]
fn a_bare_name_is_a_user_unless_only_a_robot_or_group_has_it() {
    for (text, name, notes) in [
        ("Ann", "user:ann", 1),
        ("new", "user:new", 0),
        ("ci", "robot:ci", 1),
        ("devs", "group:devs", 1),
        ("Anonymous", "anonymous", 0),
        ("external:a", "external:a", 0),
    ] {
        let reading = read(text, NameKind::Subject, false);
        assert_eq!((&*reading.name, reading.notes.len()), (name, notes));
    }
}

#[test]
fn a_filter_ignores_case_and_the_kind() {
    for filter in ["", "ann", "User:Ann", "user:*", "robot:ci, user:ann"] {
        assert!(is_actor(filter, "user:ann"), "{filter}");
    }
    for filter in ["an", "robot:ann", "user"] {
        assert!(!is_actor(filter, "user:ann"), "{filter}");
    }
}
