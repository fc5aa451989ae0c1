mod generated;
mod world;

use admin::settings::keys;
use toml::{Table, Value};

use self::world::World;
use crate::RawConfig;

#[test]
fn every_key_is_declared_once_as_the_nodes_or_the_clusters() {
    let sections = Table::try_from(RawConfig::default()).unwrap();
    let all = Vec::from_iter(sections.iter().flat_map(|(section, keys)| {
        let keys = keys.as_table().into_iter().flat_map(Table::keys);
        keys.map(move |key| format!("{section}.{key}"))
    }));
    for key in &all {
        assert_ne!(keys::is_cluster_key(key), keys::is_node_key(key), "{key}");
    }
    assert!(keys::cluster_keys().all(|key| all.contains(&key)));
}

#[test]
fn a_configuration_survives_the_way_through_its_values() {
    let file =
        "notifications.endpoints = [{ name = 'a', url = 'http://[::1]/x', headers = ['A: b'] }]
        mirror = { url = 'https://[::1]', username = '\"true\"', password = '123' }
        gc = { grace_ms = '2d', untagged = [{ pattern = 'ci/*', min_age_ms = '1h' }] }
        oidc = { issuer = 'https://[::1]', client_id = '1.5', scopes = 'a, b' }";
    for file in [file, "notifications.endpoints = []\nldap.ca_file = ''"] {
        let own = world::load(file);
        let values = own.own_values().unwrap();
        assert_eq!(world::load("").with_values(&values).unwrap().raw, own.raw);
    }
}

#[tokio::test]
async fn files_that_differ_at_first_give_what_deletes_least() {
    let world = World::new(&[
        "gc = { grace_ms = 1, quarantine_ms = '9h' }\nregistry.sparse_indexes = true",
        "gc = { grace_ms = 2, enabled = false }\nretention.interval_ms = 0\nbackup.to = '/b'",
        "gc.untagged = [{ pattern = '*', min_age_ms = 1 }]\nbackup.to = '/c'",
    ])
    .await;
    for holder in &world.holders {
        let raw = holder.config().raw;
        let gc = (raw.gc.enabled, raw.gc.grace_ms, raw.gc.quarantine_ms);
        assert_eq!(gc, (false, 86_400_000, 9 * 3_600_000));
        assert_eq!((raw.gc.untagged.len(), raw.retention.interval_ms), (0, 0));
        assert_eq!(raw.backup.to, "/b");
        assert_eq!(raw.registry.sparse_indexes, holder.id.0 == 1);
    }
}

#[tokio::test]
async fn a_secret_is_inherited_follows_its_file_and_is_never_stored_in_the_clear() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "\u{feff}first secret\r\n").unwrap();
    let path = Value::from(secret.path().to_str().unwrap());
    let file = format!(
        "oidc = {{ issuer = 'https://[::1]', client_id = 'a', client_secret_file = {path} }}"
    );
    let mut world = World::new(&[&file, &file]).await;
    world.join("ui.enabled = false").await;
    let inherited = |world: &World| world.holders[2].value("oidc.client_secret_file");
    assert_eq!(inherited(&world), "first secret");
    std::fs::write(&secret, "second secret").unwrap();
    world.restart(0, &file).await;
    assert_eq!(inherited(&world), "first secret");
    world.restart(1, &file).await;
    assert_eq!(inherited(&world), "second secret");
    for _ in 0..2 {
        world.join("").await;
        world.remove(0).await;
    }
    let moved = world.set("oidc.issuer", "https://127.0.0.1").await;
    assert!(moved.unwrap_err().to_string().contains("to another server"));
    assert!(!world.stores("second secret") && world.stores("https://[::1]"));
    assert!(!format!("{:?}", world.list().await).contains("second secret"));
}

#[tokio::test]
async fn one_key_of_a_kept_section_changes_and_the_others_stay() {
    let mut world = World::new(&["oidc = { issuer = 'https://[::1]', client_id = 'a' }"]).await;
    let refused = world.set("oidc.client_id", "b").await.unwrap_err();
    assert!(refused.to_string().contains("node 1 gives another value"));
    world.join("").await;
    world.remove(0).await;
    world.set("oidc.client_id", "b").await.unwrap();
    let oidc = world.holders[0].config().raw.oidc;
    assert_eq!((&*oidc.issuer, &*oidc.client_id), ("https://[::1]", "b"));
    world.unset("OIDC").await.unwrap();
    assert!(world.holders[0].config().access.sso.is_none());
}

#[tokio::test]
async fn an_invalid_value_is_refused_with_its_cause() {
    let world = World::new(&["repair.suspect_after_ms = '1min'", ""]).await;
    let written = world.applied();
    for (key, value, cause) in [
        ("gc.grace_ms", "soon", "expected milliseconds"),
        ("gc.grace", "1h", "did you mean gc.grace_ms?"),
        ("gc.step_budget", "0", "must be from 1"),
        ("gc.enabled", " ", "the value is empty"),
        ("http.listen", "a:1", "belongs to one node"),
        ("backup.to", "/a", "backup schedule set"),
        ("ldap.user_base", "dc=a", "ldap needs ldap.url"),
        (
            "oidc.issuer",
            "https://[::1]",
            "oidc.client_id: is required",
        ),
        ("auth.oidc_ca_file", "/a/path", "certificate"),
        ("repair.down_after_ms", "50s", "at least suspect_after_ms"),
    ] {
        let refused = world.set(key, value).await.unwrap_err().to_string();
        assert!(refused.contains(cause), "{key}: {refused}");
    }
    assert_eq!(world.applied(), written);
}

#[tokio::test]
async fn a_node_skips_only_the_setting_that_it_cannot_use() {
    let helper =
        "mirror = { url = 'https://[::1]', credential_helper = 'a', credential_helpers = ['a=b'] }";
    let mut world = World::new(&[&format!("{helper}\nregistry.deletes_enabled = false")]).await;
    world.join("").await;
    let config = world.holders[1].config();
    assert!(config.raw.mirror.url.is_empty() && !config.raw.registry.deletes_enabled);
    assert!(!world.holders[1].settings.follows("mirror"));
}

#[tokio::test]
async fn a_node_that_ignores_the_stored_settings_deletes_nothing_and_can_unset_them() {
    let mut world = World::new(&[""]).await;
    world.set("auth.requests_per_second", "1").await.unwrap();
    world
        .restart(0, "cluster.ignore_stored_settings = true")
        .await;
    let raw = world.holders[0].config().raw;
    assert_eq!(
        (raw.auth.requests_per_second, raw.registry.deletes_enabled),
        (0, false)
    );
    let settings = &world.holders[0].settings;
    let before = settings.values().get();
    settings.update().await.unwrap();
    assert!(
        std::sync::Arc::ptr_eq(&before, &settings.values().get()),
        "the job would wake itself"
    );
    assert_eq!((raw.gc.enabled, raw.retention.interval_ms), (false, 0));
    world.unset("auth.requests_per_second").await.unwrap();
    world.restart(0, "").await;
    assert_eq!(world.holders[0].value("auth.requests_per_second"), "0");
}

#[tokio::test]
async fn a_holder_that_never_reports_does_not_keep_the_others_values_from_a_new_node() {
    let file = "registry.deletes_enabled = false";
    let mut world = World::of(&[file, file], false, 1).await;
    world.join("").await;
    assert_eq!(world.holders[2].value("registry.deletes_enabled"), "false");
    assert!(!*world.holders[0].settings.all_reported().get());
}

#[tokio::test]
async fn a_plan_names_what_ends_with_a_kept_value() {
    let file = "gc.enabled = false\nscan.timeout_ms = 1000\nbackup.to = '/a'";
    let mut world = World::new(&[file]).await;
    world.join("").await;
    world.stop(0).await;
    let said = world.unset("backup").await.unwrap();
    assert!(said[0].contains("node 1 still gives backup"), "{said:?}");
    world.remove(0).await;
    for (key, text) in [
        ("gc", "deletes more, or sooner"),
        ("backup", "no more backups"),
        ("scan", r#"scan.timeout_ms changes from "1s" to "10m""#),
    ] {
        let said = world.unset(key).await.unwrap();
        assert!(said.len() == 1 && said[0].contains(text), "{said:?}");
    }
}
