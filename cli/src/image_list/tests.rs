use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn read(text: &str) -> Result<ImageList, String> {
    ImageList::read(text.as_bytes())
}

fn images(text: &str) -> Vec<String> {
    read(text).unwrap().images.into_iter().collect()
}

fn likely(text: &str) -> Vec<String> {
    read(text).unwrap().likely.into_keys().collect()
}

const POD: &str = "kind: Pod\nspec:\n  containers:\n  - image: web:1\n";
const CHART: &str = "---\n# Source: a\n---\nkind: Deployment\nmetadata:\n  annotations:\n    image: not/this:1\nspec:\n  spec:\n    initContainers:\n      - image: busybox\n    containers:\n      - {name: a, name: b, image: \"ghcr.io/a/b:1\"}\n    volumes:\n      - image: {reference: data/set:2}\n---\nkind: Prometheus\nspec:\n  image: quay.io/p/p:3\n  vm: {image: ubuntu}\n---\nkind: ConfigMap\ndata:\n  image: nor/this:1\n";
const OPERATOR: &str = r#"
kind: DaemonSet
spec:
  containers:
  - image: store/manager:v1
    command: [manager, --engine-image, "engine:v1", --reloader=quay.io/a/reloader:v0.8, "--listen=:8080"]
    args: ["--selector=kubernetes.io/os:linux", "--url=http://store/api:v1", "--peer=store.local:9500/v1"]
    env:
    - {name: CSI_ATTACHER_IMAGE, value: "store/attacher:v4"}
    - {name: IMAGE_PULL_SECRET, value: "admin:hunter2"}
    - {name: LOGIN, value: "admin:hunter3"}
    - {name: NEXT_IMAGE, value: "store/next:1.${MINOR}"}
---
data:
  settings.yaml: |
    # old-image: store/old:1
    default-image: "helper:2"
    port: store:80
    sidecars: [{"ref":"store/sidecar:3"}]
kind: ConfigMap
---
data: {image: store/hidden:1}
kind: Secret
stringData: {config: "image: store/hidden:2"}
---
items:
- data: {image: store/hidden:3}
kind: SecretList
---
kind: Cluster
spec:
  imageName: ghcr.io/db/postgres:16
  agent:
    image: {registry: quay.io, repository: a/agent, tag: 1.10}
"#;

#[test]
fn lists_are_read_as_people_save_them() {
    let text =
        "\u{feff}# bäse 🦀\r\n\r\n nginx:1.27  # web\r\noci://ghcr.io/a/chart:1.0\r\nnginx:1.27";
    assert_eq!(images(text), ["ghcr.io/a/chart:1.0", "nginx:1.27"]);
    let wide = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(ImageList::read(&wide[..]), read(text));
    assert_eq!(images("# list\ra:1\rb:2\r"), ["a:1", "b:2"]);
    assert_eq!(
        images(&format!("a:1 # {}\nb:2", "x".repeat(5000))),
        ["a:1", "b:2"]
    );
}

#[test]
fn bad_and_empty_input_is_refused() {
    read("kind: Pod\nspec:\n  containers:\n  - image: a:1\n  - image:\n").unwrap_err();
    assert!(read("a:1\n\nb: 2\n").unwrap_err().starts_with("line 3: "));
    let error = read("services:\n  a:\n    image: a:${TAG}\n").unwrap_err();
    assert!(
        error.contains("line 3") && error.contains("docker compose config"),
        "{error}"
    );
    for text in [
        "",
        "# nothing\n",
        "apiVersion: v1\nitems: []\nkind: List\n",
        "a: [\n",
        "error: the server is down",
        "a:1\n\0b:2",
    ] {
        assert!(read(text).ok().is_none_or(|list| list.is_empty()), "{text}");
    }
    let error = read(&format!("{POD}c2VjcmV0\n")).unwrap_err();
    assert!(
        error.starts_with("line 5") && !error.contains("c2Vj"),
        "{error}"
    );
}

#[test]
fn images_are_found_in_charts_and_compose_files() {
    assert_eq!(
        images(CHART),
        [
            "busybox:latest",
            "data/set:2",
            "ghcr.io/a/b:1",
            "quay.io/p/p:3"
        ]
    );
    assert_eq!(likely(CHART), ["nor/this:1", "not/this:1", "ubuntu:latest"]);
    let compose = "x-base: &base\n  image: base:1\nx-unused: &unused\n  image: no/no:1\nservices:\n  data:\n    <<: *unused\n    image: postgres\n    environment: {image: may/be:2}\n    ports: !reset []\n  web:\n    <<: [*base]\n";
    assert_eq!(images(compose), ["base:1", "postgres:latest"]);
    assert_eq!(likely(compose), ["may/be:2"]);
    let volumes = "services:\n  web:\n    image: web:1\n    volumes:\n    - data:/data\n    - {type: volume, source: data}\n    - {type: image, source: 'models:2', target: /m}\n";
    assert_eq!(images(volumes), ["models:2", "web:1"]);
    for group in ["data", "status", "metadata", "build", "environment"] {
        let resource =
            format!("kind: Search\nspec:\n  {group}:\n    containers:\n    - image: a:1\n");
        assert_eq!(images(&resource), ["a:1"], "{group}");
    }
}

#[test]
fn arguments_variables_and_config_maps_are_reported_and_secrets_are_not() {
    assert_eq!(images(OPERATOR), ["store/manager:v1"]);
    let expected = [
        "engine:v1",
        "ghcr.io/db/postgres:16",
        "helper:2",
        "quay.io/a/agent:1.10",
        "quay.io/a/reloader:v0.8",
        "store/attacher:v4",
        "store/sidecar:3",
    ];
    assert_eq!(likely(OPERATOR), expected);
}

#[test]
fn lists_and_yaml_mix() {
    for text in [
        format!("{POD}---\na:1\n# more\nb:2\n"),
        format!("{POD}a:1\nb:2"),
        format!("a:1\n---\n{POD}---\n\u{feff}b:2\n"),
        format!("- a:1\n- b:2\n---\n{POD}"),
        format!("[\n\"a:1\",\n\"b:2\"\n]\n---\n{POD}"),
    ] {
        assert_eq!(images(&text), ["a:1", "b:2", "web:1"], "{text}");
    }
}

#[test]
fn pods_add_their_digests_and_one_bad_pod_stops_nothing() {
    let digest = format!("sha256:{}", "a".repeat(64));
    let pods = format!(
        "apiVersion: v1\nitems:\n- spec:\n    containers:\n    - image: app:1\n    - image: BAD\n  status:\n    containerStatuses:\n    - image: other:1\n      imageID: docker-pullable://app@{digest}\n    - imageID: {digest}\n    - imageID: ''\n"
    );
    let list = read(&pods).unwrap();
    assert_eq!(Vec::from_iter(list.images), ["app:1"]);
    assert_eq!(Vec::from_iter(list.running), [format!("app@{digest}")]);
    assert_eq!(Vec::from_iter(list.skipped), [6]);
}

#[test]
fn a_pattern_excludes_each_spelling() {
    let text = "nginx:1\ndocker.io/library/nginx:2\nquay.io/nginx:1\nquay.io/a/b:1";
    for (pattern, count) in [
        ("nginx", 2),
        ("docker.io/*", 2),
        ("nginx:2", 1),
        ("quay.io/*", 2),
        ("b", 0),
    ] {
        assert_eq!(
            read(text).unwrap().exclude(pattern).len(),
            count,
            "{pattern}"
        );
    }
}

#[test]
fn aliases_and_nesting_are_limited_but_not_the_length_of_a_list() {
    let doubling =
        String::from_iter((1..40).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)));
    let chained = String::from_iter((1..200).map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1)));
    for (text, problem) in [
        (format!("a0: &a0 x\n{doubling}"), "aliases"),
        (
            format!(
                "a: &a {}\n? [{}]\n: 1",
                "x".repeat(64_000),
                "*a,".repeat(16_000)
            ),
            "aliases",
        ),
        (format!("a0: &a0 x\n{chained}"), "nested"),
        (
            format!("a: {}{}", "[".repeat(200), "]".repeat(200)),
            "nested",
        ),
        ("a: &a [*a]".to_owned(), "its own anchor"),
        (format!("a: [{}]", "0,".repeat(1_000_001)), "values"),
    ] {
        let error = read(&format!("{POD}---\n{text}")).unwrap_err();
        assert!(error.contains(problem), "{error}");
    }
    let item = format!("{{\"a\":[{}0]}},", "0,".repeat(1000));
    assert_eq!(
        images(&format!(
            "{POD}---\n{{\"items\":[{}{{}}]}}",
            item.repeat(1001)
        )),
        ["web:1"]
    );
}

#[test]
fn damaged_input_gives_valid_names_or_an_error() {
    let mut random = rand::rngs::StdRng::seed_from_u64(59);
    for round in 0..1000 {
        let mut bytes = [CHART, OPERATOR][round % 2].as_bytes().to_vec();
        for _ in 0..3 {
            let (at, marks) = (
                random.random_range(0..bytes.len()),
                b" \n:-#[{&*!\"\xff\xc3",
            );
            bytes[at] = marks[random.random_range(0..marks.len())];
        }
        let list = ImageList::read(&bytes[..]).unwrap_or_default();
        for image in list.images.iter().chain(list.likely.keys()) {
            assert_eq!(ImageName::parse(image).unwrap().to_string(), *image);
        }
    }
}

#[test]
fn a_name_without_its_tag_is_reported_and_not_guessed() {
    let text = "kind: ConfigMap\ndata:\n  pod: |\n    name: helper\n    image: docker.io/library/busybox\n---\n\
        kind: Operator\nspec:\n  env:\n  - {name: HELPER_IMAGE, value: quay.io/a/helper}\n  \
        - {name: IMAGE_REGISTRY, value: quay.io/a}\n  one: {image: quay.io/a/b, imageTag: v3}\n  \
        two: {repository: quay.io/a, image: c, version: v4}\n  own: {image: 'quay.io/a/d:v5', version: '5'}\n";
    assert_eq!(images(text), ["quay.io/a/d:v5"]);
    let reported = [
        "docker.io/library/busybox:latest",
        "quay.io/a/b:v3",
        "quay.io/a/c:v4",
        "quay.io/a/helper:latest",
    ];
    assert_eq!(likely(text), reported);
}

#[test]
fn a_file_in_a_config_map_is_searched_like_a_resource() {
    let text = r#"kind: ConfigMap
data:
  values.yaml: |
    one:
      image:
        registry: quay.io
        repository: a/split
        tag: v1
    two:
      image: quay.io/a/sibling
      tag: v2
  pod.yaml: |
    apiVersion: v1
    kind: Pod
    spec: {containers: [{image: busybox}]}
  settings.json: '{"image": {"repository": "a/json", "tag": "3"}}'
  secret.yaml: |
    apiVersion: v1
    kind: Secret
    stringData: {image: {repository: hidden, tag: "4"}, password: "db.test/pw:hunter2"}
  template.yaml: |
    image: quay.io/a/template
    tag: "{{ .Tag }}"
  run.sh: |
    echo: [ {
    docker pull --image quay.io/a/script:5
"#;
    assert_eq!(images(text), [""; 0]);
    let reported = [
        "a/json:3",
        "busybox:latest",
        "quay.io/a/script:5",
        "quay.io/a/sibling:v2",
        "quay.io/a/split:v1",
    ];
    assert_eq!(likely(text), reported);
    assert_eq!(read(text).unwrap().skipped.len(), 1);

    let digest = format!("sha256:{}", "a".repeat(64));
    let text = format!("kind: A\nspec:\n  image: {{repository: a/b, digest: '{digest}'}}\n");
    assert_eq!(likely(&text), [format!("a/b@{digest}")]);
}

#[test]
fn aliases_in_a_config_map_are_not_expanded_beyond_its_size() {
    let file = |levels: usize| {
        let doubled = (0..levels).map(|n| format!("    a{}: &a{0} [*a{n}, *a{n}]\n", n + 1));
        let start = "kind: ConfigMap\ndata:\n  f: |\n    a0: &a0 {image: {name: a/b, tag: v1}}\n";
        start.to_owned() + &String::from_iter(doubled)
    };
    assert_eq!(likely(&file(1)), ["a/b:v1"]);
    assert_eq!(likely(&file(12)), [""; 0]);
}
