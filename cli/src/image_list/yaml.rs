//! Finds images in YAML without building its values, so repeated keys and unknown tags do no harm.

use std::fmt;

use oci::ImageName;
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess as _, Visitor,
};
use yaml_serde::Value;

use super::ImageList;

/// In a path, an item of a list.
const ITEM: &str = "-";
/// An `image` below these is somebody's text, or what a node reports.
const OPAQUE: [&str; 9] = [
    "metadata",
    "status",
    "data",
    "stringData",
    "environment",
    "labels",
    "build",
    "openAPIV3Schema",
    "annotations",
];

enum Place {
    /// It must be an image.
    Certain,
    /// In a custom resource, it counts if it looks like one.
    Possible,
    /// What a container runs, if the runtime names it with its repository.
    Running,
}

fn place(path: &[String]) -> Option<Place> {
    match *Vec::from_iter(path.iter().map(String::as_str).filter(|key| *key != "<<")) {
        ["services", _, "image"] => Some(Place::Certain),
        [.., list, ITEM, "imageID"] if list.ends_with("ontainerStatuses") => Some(Place::Running),
        ref keys
            if keys
                .iter()
                .any(|key| OPAQUE.contains(key) || key.starts_with("x-")) =>
        {
            None
        }
        [.., list, ITEM, "image"] if list.ends_with("ontainers") => Some(Place::Certain),
        [.., "volumes", ITEM, "image", "reference"] => Some(Place::Certain),
        [_, .., "image"] => Some(Place::Possible),
        _ => None,
    }
}

struct Finder<'a> {
    path: &'a mut Vec<String>,
    list: &'a mut ImageList,
}

impl Finder<'_> {
    fn below<T>(&mut self, key: &str, visit: impl FnOnce(Finder<'_>) -> T) -> T {
        self.path.push(key.to_owned());
        let outcome = visit(Finder {
            path: self.path,
            list: self.list,
        });
        self.path.pop();
        outcome
    }
}

impl<'de> DeserializeSeed<'de> for Finder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! ignore {
    ($($method:ident($($value:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $value)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for Finder<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("YAML")
    }

    ignore!(
        visit_none(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_i128(i128),
        visit_u128(u128),
        visit_f64(f64)
    );

    /// A blank `image:` is what a template leaves of an unset value.
    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.visit_str("")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        let is_named = self
            .path
            .last()
            .is_some_and(|key| matches!(&**key, "image" | "imageID" | "reference"));
        let Some(place) = is_named.then(|| place(self.path)).flatten() else {
            return Ok(());
        };
        match (place, ImageName::parse(text)) {
            (Place::Possible, _) if !text.contains(['/', ':']) => {}
            (Place::Running, _) if !text.contains('@') => {}
            (_, Ok(image)) => self.list.images.extend([image.to_string()]),
            // One tenant's pod must not stop the list of a whole cluster.
            (Place::Certain, Err(error)) if self.path[0] == "items" => {
                self.list.skipped.extend([error.to_string()])
            }
            (Place::Certain, Err(error)) => return Err(E::custom(error)),
            (Place::Possible | Place::Running, Err(_)) => {}
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        while self
            .below(ITEM, |finder| items.next_element_seed(finder))?
            .is_some()
        {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        while let Some(key) = entries.next_key::<Value>()? {
            self.below(key.as_str().unwrap_or_default(), |finder| {
                entries.next_value_seed(finder)
            })?;
        }
        Ok(())
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        tagged.variant::<IgnoredAny>()?.1.newtype_variant_seed(self)
    }
}

pub(super) fn collect(text: &str, list: &mut ImageList) -> Result<(), String> {
    yaml_serde::Deserializer::from_str(text).try_for_each(|document| {
        Finder {
            path: &mut Vec::new(),
            list,
        }
        .deserialize(document)
        .map_err(|error| error.to_string())
    })
}
