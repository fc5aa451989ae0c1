//! Reads a list of images: one on each line, or those in Kubernetes and Compose YAML.

mod yaml;

use std::collections::BTreeSet;

use oci::ImageName;

/// `kubectl get pods -A` prints about 10 kB for each pod.
pub(crate) const MAX_BYTES: u64 = 256 << 20;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageList {
    pub(crate) images: BTreeSet<String>,
    /// Why images of live objects were left out.
    pub(crate) skipped: BTreeSet<String>,
}

/// UTF-8, or UTF-16 as PowerShell redirects it.
fn decoded(bytes: Vec<u8>) -> Option<String> {
    let text = match bytes.strip_prefix(b"\xff\xfe").map(<[u8]>::as_chunks::<2>) {
        Some((units, [])) => char::decode_utf16(units.iter().copied().map(u16::from_le_bytes))
            .collect::<Result<_, _>>()
            .ok()?,
        _ => String::from_utf8(bytes).ok()?,
    };
    Some(
        text.strip_prefix('\u{feff}')
            .map(str::to_owned)
            .unwrap_or(text),
    )
}

fn content(line: &str) -> &str {
    let comment = line
        .match_indices('#')
        .find(|(at, _)| *at == 0 || line[..*at].ends_with(char::is_whitespace));
    line[..comment.map_or(line.len(), |(at, _)| at)].trim()
}

/// By its first line, so that a slip further down a list is named as such.
fn is_yaml(text: &str) -> bool {
    let first = text
        .lines()
        .map(content)
        .find(|line| !line.is_empty())
        .unwrap_or_default();
    first.starts_with(['{', '%'])
        || first.starts_with("---")
        || first.ends_with(':')
        || first.contains(": ")
}

/// The error names the bad line. A list without an image is refused: a command before the pipe has probably failed.
pub(crate) fn parse(bytes: Vec<u8>) -> Result<ImageList, String> {
    let (text, mut list) = (
        decoded(bytes).ok_or("it is not UTF-8 text")?,
        ImageList::default(),
    );
    let text = if text.contains('\n') {
        text
    } else {
        text.replace('\r', "\n")
    };
    if is_yaml(&text) {
        yaml::collect(&text, &mut list)?;
    } else {
        for (number, line) in (1..)
            .zip(text.lines().map(content))
            .filter(|(_, line)| !line.is_empty())
        {
            list.images.insert(
                ImageName::parse(line)
                    .map_err(|error| format!("line {number}: {error}"))?
                    .to_string(),
            );
        }
    }
    if list.images.is_empty() {
        return Err("it names no image".to_owned());
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn images(text: &str) -> Vec<String> {
        parse(text.into()).unwrap().images.into_iter().collect()
    }

    const CHART: &str = "---\n# Source: a\n---\nkind: Deployment\nmetadata:\n  annotations:\n    image: not/this:1\nspec:\n  spec:\n    initContainers:\n      - image: busybox\n    containers:\n      - {name: a, name: b, image: \"ghcr.io/a/b:1\"}\n    volumes:\n      - image: {reference: data/set:2}\n---\nkind: Prometheus\nspec:\n  image: quay.io/p/p:3\n  vm: {image: ubuntu}\n---\nkind: ConfigMap\ndata:\n  image: nor/this:1\n";

    #[test]
    fn lists_are_read_as_people_save_them() {
        let text =
            "\u{feff}# base\r\n\r\n nginx:1.27  # web\r\noci://ghcr.io/a/chart:1.0\r\nnginx:1.27";
        assert_eq!(images(text), ["ghcr.io/a/chart:1.0", "nginx:1.27"]);
        let wide = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(parse(wide), parse(text.into()));
    }

    #[test]
    fn bad_and_empty_input_is_refused() {
        parse("kind: Pod\nspec:\n  containers:\n  - image: a:1\n  - image:\n".into()).unwrap_err();
        assert!(
            parse("a:1\n\nb: 2\n".into())
                .unwrap_err()
                .starts_with("line 3: ")
        );
        let error = parse("services:\n  a:\n    image: a:${TAG}\n".into()).unwrap_err();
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
        ] {
            assert!(parse(text.into()).is_err(), "{text}");
        }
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
        let compose = "x-base: &base\n  image: base:1\nx-unused:\n  image: no/no:1\nservices:\n  data:\n    image: postgres\n    environment: {image: no/no:2}\n    ports: !reset []\n  web:\n    <<: *base\n";
        assert_eq!(images(compose), ["base:1", "postgres:latest"]);
    }

    #[test]
    fn pods_add_their_digests_and_one_bad_pod_stops_nothing() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let pods = format!(
            "apiVersion: v1\nitems:\n- spec:\n    containers:\n    - image: app:1\n    - image: BAD\n  status:\n    containerStatuses:\n    - image: other:1\n      imageID: docker-pullable://app@{digest}\n    - imageID: {digest}\n    - imageID: ''\n"
        );
        let list = parse(pods.into()).unwrap();
        assert_eq!(
            Vec::from_iter(list.images),
            ["app:1".to_owned(), format!("app@{digest}")]
        );
        assert_eq!(list.skipped.len(), 1);
    }

    #[test]
    fn damaged_input_gives_valid_names_or_an_error() {
        let mut random = rand::rngs::StdRng::seed_from_u64(59);
        for _ in 0..500 {
            let mut bytes = CHART.as_bytes().to_vec();
            for _ in 0..3 {
                let (at, marks) = (random.random_range(0..bytes.len()), b" \n:-#[{&*!\"\xff");
                bytes[at] = marks[random.random_range(0..marks.len())];
            }
            for image in parse(bytes).unwrap_or_default().images {
                assert_eq!(ImageName::parse(&image).unwrap().to_string(), image);
            }
        }
    }

    #[test]
    fn a_carriage_return_alone_ends_a_line() {
        assert_eq!(images("# list\ra:1\rb:2\r"), ["a:1", "b:2"]);
    }
}
