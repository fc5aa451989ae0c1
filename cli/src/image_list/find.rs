//! Finds the images that one Kubernetes object or Compose file refers to.

use std::collections::BTreeSet;

use oci::{ImageName, Reference};

use super::tree::{self, Node, Value};
use super::{ImageList, likely};

struct Finder<'a> {
    list: &'a mut ImageList,
    /// True if invalid image names are skipped instead of causing an error, so that one bad pod does not invalidate a
    /// listing of a whole Kubernetes cluster.
    is_lenient: bool,
    /// True while searching YAML that is embedded in a ConfigMap's value. Only one level of embedded YAML is parsed.
    is_embedded: bool,
    has_seen_secret: bool,
}

type Found = Result<(), String>;

fn text_of<'n>(node: &'n Node, key: &str) -> Option<&'n str> {
    node.get(key)?
        .text()
        .filter(|text| !matches!(*text, "" | "~" | "null"))
}

/// Adds the images found in `node` to `list`. `is_item` is true if `node` is an item of a list rather than a whole
/// document.
pub(super) fn images(node: &Node, is_item: bool, list: &mut ImageList) -> Found {
    let mut finder = Finder {
        list,
        is_lenient: is_item && node.text().is_none(),
        is_embedded: false,
        has_seen_secret: false,
    };
    match node.text() {
        Some("" | "~" | "null") => Ok(()),
        Some(_) => finder.certain(node),
        None => finder.object(node),
    }
}

/// Parses a ConfigMap's value as YAML or JSON. Returns the images found before any syntax error, and whether the value
/// contains a Kubernetes Secret.
fn embedded(text: &str) -> (ImageList, bool) {
    let mut list = ImageList::default();
    let mut finder = Finder {
        list: &mut list,
        is_lenient: true,
        is_embedded: true,
        has_seen_secret: false,
    };
    // Visit at most one value for each byte of text, so that the work is proportional to the ConfigMap's size. Only
    // YAML aliases can exceed this limit.
    let mut values_left = text.len();
    // Ignore parse errors. The value may be in another format, and the caller also searches it line by line.
    drop(tree::parse(text.chars(), |node, _| {
        values_left = values_left.checked_sub(node.weight).ok_or("aliases")?;
        finder.below("", node, true)
    }));
    let has_secret = finder.has_seen_secret;
    (list, has_secret)
}

impl Finder<'_> {
    /// Records a value that must be an image name. A blank value counts as invalid, because it usually comes from an
    /// unset template variable.
    fn certain(&mut self, node: &Node) -> Found {
        let text = node.text().filter(|text| !matches!(*text, "~" | "null"));
        match ImageName::parse(text.unwrap_or_default()) {
            Ok(image) => self.list.images.extend([image.to_string()]),
            Err(_) if self.is_lenient => self.list.skipped.extend([node.line]),
            Err(error) => return Err(format!("line {}: {error}", node.line)),
        }
        Ok(())
    }

    /// Records the value of an `image` key whose meaning is uncertain. The value might name a container image or
    /// something else, such as a virtual machine's disk in a custom resource.
    fn possible(&mut self, node: &Node) {
        match node.text().map(|text| (text, ImageName::parse(text))) {
            Some(("" | "~" | "null", _)) => {}
            Some((text, Ok(image))) if text.contains(['/', ':']) => {
                self.list.images.extend([image.to_string()])
            }
            Some((_, Ok(image))) => self.note_likely(&image, node.line),
            Some((_, Err(_))) => self.list.skipped.extend([node.line]),
            None => self.in_parts(node),
        }
    }

    /// Records an image that is given as `image: {repository: ..., tag: ...}`, as in Helm values and some Kubernetes
    /// operators.
    fn in_parts(&mut self, node: &Node) {
        let name = ["repository", "name"]
            .into_iter()
            .find_map(|key| text_of(node, key));
        let digest = text_of(node, "digest").map(|digest| format!("@{digest}"));
        let reference = digest.or_else(|| text_of(node, "tag").map(|tag| format!(":{tag}")));
        if let Some((name, reference)) = name.zip(reference) {
            let host = text_of(node, "registry").map(|host| format!("{host}/"));
            match ImageName::parse(&format!("{}{name}{reference}", host.unwrap_or_default())) {
                Ok(image) => self.note_likely(&image, node.line),
                Err(_) => self.list.skipped.extend([node.line]),
            }
        }
    }

    /// Records an image whose tag is in a sibling key (`tag`, `imageTag` or `version`), instead of assuming `latest`.
    /// Returns false if the image is not written that way.
    fn with_sibling_tag(&mut self, map: &Node, image: &Node) -> bool {
        let tag = ["tag", "imageTag", "version"]
            .into_iter()
            .find_map(|key| text_of(map, key));
        let is_bare = |name: &&str| !name.rsplit('/').next().unwrap_or(name).contains(':');
        let Some((name, tag)) = text_of(map, "image").filter(is_bare).zip(tag) else {
            return false;
        };
        let parent = text_of(map, "repository")
            .filter(|_| !name.contains('/'))
            .map(|parent| format!("{parent}/"));
        match ImageName::parse(&format!("{}{name}:{tag}", parent.unwrap_or_default())) {
            Ok(likely) => self.note_likely(&likely, image.line),
            Err(_) => self.list.skipped.extend([image.line]),
        }
        true
    }

    /// Records an item of a list under the key `images`, as Hauler, Zarf and kustomize write it.
    fn listed(&mut self, item: &Node) -> Found {
        let name = item.text().or_else(|| {
            ["newName", "name"]
                .into_iter()
                .find_map(|key| text_of(item, key))
        });
        let Some(name) =
            name.filter(|_| item.get("image").is_none() && item.get("repository").is_none())
        else {
            self.in_parts(item);
            return self.below("images", item, true);
        };
        let tag = ["newTag", "tag"]
            .into_iter()
            .find_map(|key| text_of(item, key));
        let digest = text_of(item, "digest").map(|digest| format!("@{digest}"));
        let reference = digest
            .or(tag.map(|tag| format!(":{tag}")))
            .unwrap_or_default();
        match ImageName::parse(&format!("{name}{reference}")) {
            Ok(image) => self.note_likely(&image, item.line),
            Err(_) => self.list.skipped.extend([item.line]),
        }
        Ok(())
    }

    fn note_likely(&mut self, image: &ImageName, line: usize) {
        self.list.likely.entry(image.to_string()).or_insert(line);
    }

    /// Records the strings in the node's text that look like image names. `label` is the key, variable or flag that the
    /// text belongs to.
    fn mentions(&mut self, label: &str, node: &Node) {
        for image in likely::images(label, node.text().unwrap_or_default()) {
            self.note_likely(&image, node.line);
        }
    }

    /// Searches one value of a ConfigMap for images. The value is often a whole configuration file.
    fn file(&mut self, key: &str, node: &Node) {
        let text = node.text().unwrap_or_default();
        if self.is_embedded || !(likely::names_image(text) || text.contains("Secret")) {
            return self.mentions(key, node);
        }
        let (found, has_secret) = embedded(text);
        let names = found.images.iter().chain(found.likely.keys());
        let parsed = Vec::from_iter(names.flat_map(|name| ImageName::parse(name)));
        let known = BTreeSet::from_iter(parsed.iter().map(|one| (&one.host, &one.repository)));
        let has_invalid = !found.skipped.is_empty();
        if has_invalid {
            self.list.skipped.insert(node.line);
        }
        // The line-by-line search cannot see a tag in a sibling key, and assumes `latest`. Discard such a guess if the
        // YAML parser found the same repository or an invalid image name.
        let is_guess = |one: &ImageName| {
            matches!(&one.reference, Reference::Tag(tag) if tag.as_str() == "latest")
                && (has_invalid || known.contains(&(&one.host, &one.repository)))
        };
        let by_line = likely::images(key, if has_secret { "" } else { text });
        for image in by_line.iter().filter(|one| !is_guess(one)).chain(&parsed) {
            self.note_likely(image, node.line);
        }
    }

    fn object(&mut self, node: &Node) -> Found {
        let kind = text_of(node, "kind");
        if kind.is_some_and(|kind| kind.ends_with("Secret")) {
            self.has_seen_secret = true;
            return Ok(());
        }
        for (key, value) in node.entries() {
            match key {
                "services" if kind.is_none() => self.services(value)?,
                "status" => self.running(value),
                "data" if kind == Some("ConfigMap") => {
                    value
                        .entries()
                        .into_iter()
                        .for_each(|(key, text)| self.file(key, text));
                }
                // Skip the data of objects without a `kind`, because they may be Secrets: the items of a SecretList
                // have no `kind`.
                "data" | "stringData" | "binaryData"
                    if kind.is_none() || kind == Some("ConfigMap") => {}
                _ if key.starts_with("x-") => {}
                _ => self.entry(key, value)?,
            }
        }
        node.items()
            .iter()
            .try_for_each(|item| images(item, true, self.list))
    }

    fn services(&mut self, services: &Node) -> Found {
        for (key, value) in services
            .entries()
            .into_iter()
            .flat_map(|(_, service)| service.entries())
        {
            match key {
                "image" => self.certain(value)?,
                "volumes" => {
                    let volumes = value.items().iter();
                    let images = volumes.filter(|one| text_of(one, "type") == Some("image"));
                    for source in images.filter_map(|volume| volume.get("source")) {
                        self.certain(source)?;
                    }
                }
                "environment" | "command" | "entrypoint" => {
                    value
                        .entries()
                        .into_iter()
                        .for_each(|(key, text)| self.mentions(key, text));
                    self.below(key, value, false)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Records the `imageID` of each container in a pod's status, if it has the form `REPOSITORY@DIGEST`.
    fn running(&mut self, status: &Node) {
        let lists = status
            .entries()
            .into_iter()
            .filter(|(key, _)| key.ends_with("ontainerStatuses"));
        for container in lists.flat_map(|(_, list)| list.items()) {
            if let Some(id) = text_of(container, "imageID").filter(|id| id.contains('@')) {
                match ImageName::parse(id) {
                    Ok(image) => self.list.running.extend([image.to_string()]),
                    Err(_) => self.list.skipped.extend([container.line]),
                }
            }
        }
    }

    fn entry(&mut self, key: &str, value: &Node) -> Found {
        match key {
            // Skip these keys. Image names under them, such as a schema's examples and defaults, are not images that
            // run.
            "openAPIV3Schema" | "managedFields" | "labels" => {}
            "images" if !value.items().is_empty() => value
                .items()
                .iter()
                .try_for_each(|item| self.listed(item))?,
            "chart" | "charts" | "helmCharts" if !self.is_embedded => {
                self.list.charts.insert(value.line);
                self.below(key, value, true)?;
            }
            "annotations" => {
                let named = value
                    .entries()
                    .into_iter()
                    .filter(|(key, _)| likely::names_image(key));
                named.for_each(|(key, text)| self.mentions(key, text));
            }
            "image" => match value.get("reference") {
                Some(volume) => self.certain(volume)?,
                None => {
                    self.possible(value);
                    if value.text().is_none() {
                        self.below(key, value, true)?;
                    }
                }
            },
            _ if key.ends_with("ontainers") => {
                for container in value.items() {
                    for (key, value) in container.entries() {
                        if key == "image" && value.text().is_some() {
                            self.certain(value)?;
                        } else {
                            self.entry(key, value)?;
                        }
                    }
                }
                value
                    .entries()
                    .into_iter()
                    .try_for_each(|(key, value)| self.entry(key, value))?;
            }
            _ => self.below(key, value, true)?,
        }
        Ok(())
    }

    /// Searches `node` recursively for images. Maps are searched only if `has_entries` is true.
    fn below(&mut self, label: &str, node: &Node, has_entries: bool) -> Found {
        match &node.value {
            Value::Text(_) => self.mentions(label, node),
            Value::List(items) => {
                // In `["--image", "nginx:1"]`, the value follows its flag, so use a preceding flag as the label of the
                // next item.
                let mut before = label;
                for item in items {
                    self.below(before, item, has_entries)?;
                    before = item
                        .text()
                        .filter(|text| text.starts_with('-') && !text.contains('='))
                        .unwrap_or(label);
                }
            }
            Value::Map(_) if !has_entries => {}
            Value::Map(_) if node.get("apiVersion").is_some() && node.get("kind").is_some() => {
                self.object(node)?
            }
            Value::Map(_) if text_of(node, "kind") == Some("Secret") => self.has_seen_secret = true,
            Value::Map(_) => {
                let variable = text_of(node, "name");
                for (key, value) in node.entries() {
                    match variable.filter(|_| key == "value") {
                        Some(variable) => self.below(variable, value, true)?,
                        None if key == "image" && self.with_sibling_tag(node, value) => {}
                        None => self.entry(key, value)?,
                    }
                }
            }
        }
        Ok(())
    }
}
