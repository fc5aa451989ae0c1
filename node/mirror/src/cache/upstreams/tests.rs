//! Tests which upstream serves a name.

use super::*;

#[test]
fn the_default_stands_in_for_docker_hub_only() {
    let settings = Upstream {
        namespace: "corp.example".to_owned(),
        is_default: true,
        ..Upstream::default()
    };
    let table = Table {
        entries: vec![Entry::new("corp".to_owned(), settings, Some(LogIndex(1)))],
        ..Table::default()
    };
    let name = RepositoryName::parse("library/nginx").unwrap();
    let chosen = table.choose(&name, Some("docker.io")).unwrap();
    assert_eq!(chosen.local.as_str(), "corp/library/nginx");
    assert!(table.choose(&name, Some("quay.io")).is_none());
}

#[test]
fn the_namespace_is_sent_only_to_another_host() {
    for (url, namespace, sent) in [
        ("https://registry-1.docker.io", "docker.io", None),
        ("https://main.example", "main.example", None),
        ("https://main.example", "main.example:443", None),
        ("http://main:5000", "main:5000", None),
        ("https://main.example", "ghcr.io", Some("ghcr.io")),
        ("https://main.example", "index.docker.io", Some("docker.io")),
    ] {
        let settings = Upstream {
            endpoint: Some(proto::resource::RemoteEndpoint {
                url: url.to_owned(),
                ..Default::default()
            }),
            namespace: namespace.to_owned(),
            ..Upstream::default()
        };
        let entry = Entry::new("up".to_owned(), settings, None);
        assert_eq!(entry.namespace_to_send(), sent, "{url} {namespace}");
    }
}

#[test]
fn prefix_namespace_and_default_choose_the_upstream() {
    let entry = |name: &str, namespace: &str, is_default| {
        Entry::new(
            name.to_owned(),
            Upstream {
                namespace: namespace.to_owned(),
                is_default,
                ..Upstream::default()
            },
            Some(LogIndex(1)),
        )
    };
    let table = Table {
        configured: Arc::default(),
        pushers: Permissions::default(),
        is_plain: false,
        revision: None,
        entries: vec![
            entry("hub", "docker.io", true),
            entry("gh", "ghcr.io", false),
        ],
    };
    for (name, namespace, local) in [
        ("nginx", None, Some("hub/library/nginx")),
        ("hub/nginx", None, Some("hub/library/nginx")),
        (
            "hub/library/nginx",
            Some("docker.io"),
            Some("hub/library/nginx"),
        ),
        (
            "nginx",
            Some("Registry-1.docker.io"),
            Some("hub/library/nginx"),
        ),
        ("a/b", Some("index.docker.io:443"), Some("hub/a/b")),
        ("gh/tool", None, Some("gh/tool")),
        ("hub/tool", Some("GHCR.io"), Some("gh/hub/tool")),
        ("gh/tool", Some("registry.example"), Some("gh/tool")),
        ("team/app", Some("registry.example"), None),
    ] {
        let chosen = table.choose(&RepositoryName::parse(name).unwrap(), namespace);
        assert_eq!(
            chosen.as_ref().map(|target| target.local.as_str()),
            local,
            "{name} {namespace:?}"
        );
    }
}
