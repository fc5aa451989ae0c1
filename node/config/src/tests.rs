use super::*;

fn from_text(text: &str) -> Result<Config, ConfigError> {
    let raw: RawConfig = toml::from_str(text).expect("test configuration parses");
    Config::try_from(raw)
}

fn members(count: u64) -> String {
    let list: Vec<String> = (1..=count)
        .map(|id| format!("{{ id = {id}, grpc = \"10.0.0.{id}:5100\" }}"))
        .collect();
    format!("[cluster]\nmembers = [{}]\n", list.join(", "))
}

#[test]
fn nothing_configured_is_one_node_on_port_5000() {
    let config = load(None, [], &[]).expect("defaults are valid").config;
    assert_eq!(config.raw.http.listen, "0.0.0.0:5000");
    assert_eq!((config.copies, config.write_copies), (1, 1));
}

#[test]
fn copies_follow_the_number_of_members() {
    for (nodes, copies, write_copies) in [
        (1, 1, 1),
        (2, 2, 1),
        (3, 3, 2),
        (4, 3, 2),
        (5, 3, 3),
        (7, 4, 4),
    ] {
        let config = from_text(&members(nodes)).expect("valid");
        assert_eq!(
            (config.copies, config.write_copies),
            (copies, write_copies),
            "{nodes} nodes"
        );
    }
}

#[test]
fn a_node_that_waits_to_be_added_takes_the_copies_of_its_cluster() {
    let waiting = "[cluster]\nwait_for_init = true\n[grpc]\nadvertise = \"a:1\"\n[replication]\n";
    let with = |copies: &str| from_text(&format!("{waiting}{copies}"));
    with("copies = 5\nwrite_copies = 3").expect("there may be five");
    with("write_copies = 2").expect("there may be three");
    with("copies = 2\nwrite_copies = 3").expect_err("in no cluster");
}

#[test]
fn times_with_which_no_push_would_end_are_refused() {
    for (ttl_ms, is_valid) in [
        (29_999, false),
        (30_000, true),
        (302_400_000, true),
        (302_400_001, false),
    ] {
        let checked = from_text(&format!("[registry]\nupload_ttl_ms = {ttl_ms}"));
        assert_eq!(checked.is_ok(), is_valid, "{ttl_ms}");
    }
    from_text("[replication]\ncopies_timeout_ms = 0").expect_err("no time for a copy");
}

#[test]
fn unsafe_copies_are_refused_unless_asked_for() {
    let weak = format!("{}[replication]\nwrite_copies = 1\n", members(3));
    let error = from_text(&weak)
        .expect_err("W=1 of 3 loses data with one node")
        .to_string();
    assert!(error.contains("allow_weak_durability"), "{error}");
    from_text(&format!("{weak}allow_weak_durability = true\n")).expect("accepted when asked for");
    let unavailable = format!("{}[replication]\nwrite_copies = 3\n", members(3));
    from_text(&unavailable).expect_err("W=3 of 3 stops with one node down");
    let many = format!("{}[replication]\ncopies = 4\n", members(3));
    from_text(&many).expect_err("four copies on three nodes");
}

#[test]
fn an_unknown_key_is_refused_with_its_line() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("argosy.toml");
    std::fs::write(&path, "[node]\nid = 1\n\n[http]\nlistn = \"x\"\n").expect("written");
    let error = load(Some(&path), [], &[])
        .expect_err("misspelt")
        .to_string();
    assert!(
        error.contains("line 5") && error.contains("listn"),
        "{error}"
    );
}

#[test]
fn a_key_that_is_gone_names_the_new_one() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("argosy.toml");
    std::fs::write(&path, "[registry]\nlinearizable_tags = false\n").expect("written");
    let environment = [(
        "ARGOSY__REGISTRY__LINEARIZABLE_TAGS".to_owned(),
        "false".to_owned(),
    )];
    for error in [
        load(Some(&path), [], &[]).expect_err("gone"),
        load(None, environment, &[]).expect_err("gone"),
    ] {
        let text = error.to_string();
        assert!(text.contains("unknown field `linearizable_tags`"), "{text}");
        assert!(text.contains("registry.read_level"), "{text}");
    }
}

#[test]
fn read_levels_are_checked() {
    let registry = |text: &str| toml::from_str::<RawConfig>(&format!("[registry]\n{text}\n"));
    let raw = registry("read_level = \"bounded\"\nbounded_ms = 1\nbounded_entries = 0");
    let raw = raw.expect("understood");
    assert_eq!(raw.registry.read_level, ReadLevel::Bounded);
    Config::try_from(raw).expect("valid");
    let error = registry("read_level = \"strong\"").expect_err("no such level");
    assert!(error.to_string().contains("linearizable"), "{error}");
    let raw = registry("bounded_ms = 0").expect("understood");
    let error = Config::try_from(raw).expect_err("nothing is that new");
    assert!(error.to_string().contains("registry.bounded_ms"), "{error}");
}

#[test]
fn environment_beats_file_and_flags_beat_environment() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("argosy.toml");
    std::fs::write(
        &path,
        "[raft]\nheartbeat_ms = 100\n[http]\nlisten = \"127.0.0.1:1\"\n",
    )
    .expect("written");
    let environment = [
        ("ARGOSY__RAFT__HEARTBEAT_MS".to_owned(), "120".to_owned()),
        ("HOME".into(), "/".into()),
    ];
    let flags = [("http", "http.listen", "127.0.0.1:2".to_owned())];
    let loaded = load(Some(&path), environment, &flags).expect("valid");
    assert_eq!(loaded.config.raw.raft.heartbeat_ms, 120);
    assert_eq!(loaded.config.raw.http.listen, "127.0.0.1:2");
    assert_eq!(loaded.sources["http.listen"], Source::Flag("http".into()));
}

#[test]
fn a_wrong_variable_is_named() {
    let environment = [("ARGOSY__RAFT__HARTBEAT_MS".to_owned(), "150".to_owned())];
    let error = load(None, environment, &[])
        .expect_err("misspelt")
        .to_string();
    assert!(error.contains("ARGOSY__RAFT__HARTBEAT_MS"), "{error}");
    let environment = [("ARGOSY__RAFT__HEARTBEAT_MS".to_owned(), "soon".to_owned())];
    load(None, environment, &[]).expect_err("not a number");
}

#[test]
fn a_text_value_that_looks_like_a_number_stays_text() {
    let environment = [("ARGOSY__TELEMETRY__LEVEL".to_owned(), "1".to_owned())];
    assert_eq!(
        load(None, environment, &[])
            .expect("valid")
            .config
            .raw
            .telemetry
            .level,
        "1"
    );
}

#[test]
fn garbage_collection_is_checked() {
    let gc = |text: &str| from_text(&format!("[gc]\n{text}\n"));
    for (text, key) in [
        ("interval_ms = 1", "interval_ms"),
        ("walk_interval_ms = 0", "walk_interval_ms"),
        ("step_budget = 0", "step_budget"),
        ("step_budget = 100000", "step_budget"),
        (
            "untagged = [{ pattern = \"Team/*\", min_age_ms = 1 }]",
            "untagged",
        ),
    ] {
        let error = gc(text).expect_err(text).to_string();
        assert!(error.contains(&format!("gc.{key}")), "{error}");
    }
    let config = gc("grace_ms = 0\nuntagged = [{ pattern = \"ci/*\", min_age_ms = 5 }]");
    let options = config.expect("valid").gc;
    assert_eq!((options.grace_ms, options.untagged[0].min_age_ms), (0, 5));
    let only_referrers = |options: &registry::GcOptions| -> Vec<bool> {
        let rules = options.untagged.iter();
        rules.map(|rule| rule.only_referrers).collect()
    };
    assert_eq!(only_referrers(&options), [false, true]);
    let kept = gc("referrers = false").expect("valid").gc;
    assert_eq!(only_referrers(&kept), [false; 0]);
    let log = |bytes: u64| from_text(&format!("[raft]\nlog_max_bytes = {bytes}\n"));
    assert!(log(16 << 20).is_ok());
    let error = log((16 << 20) - 1).expect_err("refused").to_string();
    assert!(error.contains("raft.log_max_bytes"), "{error}");
    for tick_ms in [0, 20_001] {
        let error = from_text(&format!("[raft]\ntick_ms = {tick_ms}\n")).expect_err("refused");
        assert!(error.to_string().contains("raft.tick_ms"), "{error}");
    }
}

#[test]
fn who_listens_everywhere_says_where_it_is() {
    let everywhere = "[http]\nlisten = \"0.0.0.0:5000\"\n[grpc]\nlisten = \"[::]:5100\"\n";
    let advertise = "advertise = \"node-1:5100\"\n";
    let waits = "[cluster]\nwait_for_init = true\n";
    for (text, http, grpc) in [
        (everywhere.to_owned(), "127.0.0.1:5000", "127.0.0.1:5100"),
        (
            format!("{everywhere}{}", members(3)),
            "10.0.0.1:5000",
            "10.0.0.1:5100",
        ),
        (
            format!("{everywhere}{advertise}{waits}"),
            "node-1:5000",
            "node-1:5100",
        ),
        (
            "[grpc]\nlisten = \"10.0.0.9:5100\"\n".to_owned(),
            "10.0.0.9:5000",
            "10.0.0.9:5100",
        ),
    ] {
        let config = from_text(&text).expect("valid");
        assert_eq!(
            (&*config.http_advertise, &*config.grpc_advertise),
            (http, grpc),
            "{text}"
        );
    }
    let error =
        from_text(&format!("{everywhere}{waits}")).expect_err("others would ask themselves");
    assert!(error.to_string().contains("grpc.advertise"), "{error}");
}

#[test]
fn duties_fit_their_cluster() {
    let added = "[cluster]\nwait_for_init = true\n";
    let (edge, witness) = ("[node]\nblobs = \"cache\"\n", "[node]\nblobs = \"none\"\n");
    let prefetch = "[edge]\nprefetch = [\"team/*\"]\n";
    let config = from_text(&format!("{edge}{added}{prefetch}")).expect("an edge");
    let pattern = &config.prefetch.repositories[0];
    assert!(pattern.matches(&oci::RepositoryName::parse("team/app").expect("a name")));
    from_text(&format!("{witness}{added}")).expect("a witness that is added");
    from_text(&format!("{witness}{}", members(3))).expect("a witness from the start");
    for (text, key) in [
        (edge.to_owned(), "node.blobs"),
        (format!("{edge}{}", members(3)), "node.blobs"),
        (witness.to_owned(), "node.blobs"),
        (format!("{witness}{}", members(2)), "node.blobs"),
        (prefetch.to_owned(), "edge.prefetch"),
        (
            format!("{edge}{added}[edge]\nprefetch = [\"Team\"]\n"),
            "edge.prefetch",
        ),
        (
            format!("{edge}{added}[edge]\nprefetch_parallel = 0\n"),
            "edge.prefetch_parallel",
        ),
        (
            format!("{edge}{added}[storage]\ncache_max_bytes = 0\n"),
            "storage.cache_max_bytes",
        ),
    ] {
        let error = from_text(&text).expect_err(&text).to_string();
        assert!(error.contains(key), "{error}");
    }
}

const ADAPTIVE_KEYS: [&str; 9] = [
    "limits.connections_max",
    "limits.list_cache_bytes",
    "limits.request_memory_bytes",
    "replication.stripe_memory_bytes",
    "storage.inline_memory_bytes",
    "storage.state_cache_bytes",
    "scrub.bytes_per_second",
    "repair.busy_bytes_per_second",
    "repair.rebalance_bytes_per_second",
];

/// Every key of every section stands in the example, with its default, and nothing else does.
#[test]
fn the_example_shows_every_key_with_its_default() {
    let path =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/config.example.toml");
    let mut text = std::fs::read_to_string(&path).expect("deploy/config.example.toml");
    // Setting one of these keys turns an adaptive default into a fixed limit, so a copy of the example must not set them.
    for key in ADAPTIVE_KEYS {
        let (_, name) = key.split_once('.').unwrap();
        text = text.replace(&format!("\n# {name} = "), &format!("\n{name} = "));
        let is_set = |flags| load(Some(&path), [], flags).unwrap().config.is_set(key);
        let flags = [("flag", key, "16777216".to_owned())];
        assert_eq!(
            (is_set(&flags[..0]), is_set(&flags)),
            (false, true),
            "{key}"
        );
    }
    // Setting one of these keys is a decision about security, which a copy of the example must not make.
    let example = load(Some(&path), [], &[]).unwrap().config;
    for (key, shown, default) in [
        ("http.open", "# open = false", "open = false"),
        ("ldap.starttls", "# starttls = true", "starttls = false"),
        ("oidc.user_claim", "# user_claim", "user_claim"),
    ] {
        assert!(!example.is_set(key), "{key}");
        text = text.replace(shown, default);
    }
    // A cluster key in a copy of the example would override the cluster's value.
    assert_eq!(
        Vec::from_iter(example.own_values().unwrap().into_keys()),
        [""; 0]
    );
    for key in admin::settings::keys::cluster_keys() {
        let (section, name) = key.split_once('.').unwrap();
        let start = text.find(&format!("\n[{section}]\n")).unwrap() + 1;
        let end = text[start..]
            .find("\n[")
            .map_or(text.len(), |length| start + length);
        if !text[start..end].contains(&format!("\n{name} = ")) {
            let keys =
                text[start..end].replacen(&format!("\n# {name} = "), &format!("\n{name} = "), 1);
            text.replace_range(start..end, &keys);
        }
    }
    let example: toml::Table = toml::from_str(&text).expect("the example parses");
    let defaults = toml::Table::try_from(RawConfig::default()).expect("defaults serialise");
    assert_eq!(example, defaults);
}
