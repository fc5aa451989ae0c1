//! Checks a document of any serde format against the limits, without building it in memory.

use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess as _,
    Visitor,
};

use crate::limits::{InputError, Limits, at_most};

impl Limits {
    /// Walks the document and fails as soon as it exceeds a limit, even while a YAML alias is being expanded. Syntax
    /// errors are ignored, because the caller's parser reports them.
    pub fn measure<'de>(&self, document: impl Deserializer<'de>) -> Result<(), InputError> {
        let mut tally = Tally::default();
        drop(document.deserialize_any(Meter {
            limits: self,
            tally: &mut tally,
            depth: 0,
            is_key: false,
        }));
        tally.excess.map_or(Ok(()), Err)
    }
}

#[derive(Default)]
struct Tally {
    bytes: usize,
    values: usize,
    tables: usize,
    excess: Option<InputError>,
}

struct Meter<'a> {
    limits: &'a Limits,
    tally: &'a mut Tally,
    depth: usize,
    is_key: bool,
}

impl Meter<'_> {
    fn child(&mut self, is_key: bool) -> Meter<'_> {
        Meter {
            limits: self.limits,
            tally: self.tally,
            depth: self.depth,
            is_key,
        }
    }

    fn count<E: Error>(&mut self, bytes: usize) -> Result<(), E> {
        let (limits, tally) = (self.limits, &mut *self.tally);
        tally.bytes += bytes;
        tally.values += usize::from(!self.is_key);
        let key_bytes = if self.is_key { bytes } else { 0 };
        let checked = limits
            .check_length(tally.bytes)
            .and(at_most(self.depth, limits.depth, InputError::TooDeep))
            .and(at_most(key_bytes, limits.key_bytes, InputError::KeyTooLong))
            .and(at_most(
                tally.values,
                limits.values,
                InputError::TooManyValues,
            ))
            .and(at_most(
                tally.tables,
                limits.tables,
                InputError::TooManyTables,
            ));
        checked.map_err(|excess| E::custom(tally.excess.insert(excess)))
    }

    fn enter<E: Error>(&mut self) -> Result<(), E> {
        self.depth += 1;
        self.count(0)
    }
}

impl<'de> DeserializeSeed<'de> for Meter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! scalars {
    ($($method:ident($($type:ty)?)),*) => {
        $(fn $method<E: Error>(mut self $(, _: $type)?) -> Result<(), E> {
            self.count(0)
        })*
    };
}

impl<'de> Visitor<'de> for Meter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    scalars! {
        visit_bool(bool), visit_i64(i64), visit_i128(i128), visit_u64(u64), visit_u128(u128), visit_f64(f64),
        visit_unit(), visit_none()
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<(), E> {
        self.count(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        self.enter()?;
        while items.next_element_seed(self.child(false))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        self.tally.tables += 1;
        self.enter()?;
        while entries.next_key_seed(self.child(true))?.is_some() {
            entries.next_value_seed(self.child(false))?;
        }
        Ok(())
    }

    /// Measures a tagged YAML value, which serde presents as an enum.
    fn visit_enum<A: EnumAccess<'de>>(mut self, tagged: A) -> Result<(), A::Error> {
        let ((), value) = tagged.variant_seed(self.child(true))?;
        value.newtype_variant_seed(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    const LIMITS: Limits = Limits {
        bytes: 200,
        depth: 3,
        key_bytes: 4,
        values: 10,
        tables: 3,
    };

    #[test]
    fn each_limit_is_exact() {
        let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
        for (fits, exceeds, message) in [
            ("[[[1]]]".to_owned(), "[[[[]]]]".to_owned(), "deeper than 3"),
            (r#"{"abcd":1}"#.into(), r#"{"abcde":1}"#.into(), "key"),
            (list("1", 9), list("1", 10), "10 values"),
            (list("{}", 3), list("{}", 4), "3 tables"),
            (format!("{:200}", 1), format!("{:201}", 1), "200 bytes"),
        ] {
            LIMITS.json::<Value>(fits.as_bytes()).unwrap();
            let error = LIMITS.json::<Value>(exceeds.as_bytes()).unwrap_err();
            assert!(error.to_string().contains(message), "{exceeds}: {error}");
        }
    }

    proptest! {
        #[test]
        fn within_the_limits_the_parser_decides(text in r#"[\[\]{}",:1a\\ ]{0,30}"#) {
            let parsed = Limits::SMALL.json::<Value>(text.as_bytes());
            prop_assert_eq!(parsed.ok(), serde_json::from_str(&text).ok());
        }
    }
}
