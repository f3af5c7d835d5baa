//! Picks a field of a kind's real schema, which the generated deserializers of k8s-openapi reveal
//! by what they ask for.

use std::iter::once;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

use super::Choices;

/// Most of a schema lies below these fields, so they are picked more often.
const TRUNKS: [&str; 4] = ["spec", "jobTemplate", "template", "containers"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathStep {
    Field(&'static str),
    ListItem,
    MapEntry,
}

/// Returns the path to one scalar of a `K`, or to a field that may hold any JSON.
pub(super) fn pick_path<K: DeserializeOwned>(choices: &mut Choices<'_>) -> Vec<PathStep> {
    let mut path = Vec::new();
    let _ends_with_an_error = K::deserialize(SchemaWalk {
        choices,
        path: &mut path,
    });
    path
}

struct SchemaWalk<'a, 'input> {
    choices: &'a mut Choices<'input>,
    path: &'a mut Vec<PathStep>,
}

impl<'de> Deserializer<'de> for SchemaWalk<'_, '_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let field = match TRUNKS.into_iter().find(|trunk| fields.contains(trunk)) {
            Some(trunk) if self.choices.below(2) == 0 => trunk,
            _ => fields[self.choices.below(fields.len())],
        };
        self.path.push(PathStep::Field(field));
        visitor.visit_map(MapDeserializer::new(once((field, self))))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.path.push(PathStep::ListItem);
        visitor.visit_seq(SeqDeserializer::new(once(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.path.push(PathStep::MapEntry);
        visitor.visit_map(MapDeserializer::new(once(("key", self))))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("the end of the path"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct tuple tuple_struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_> for SchemaWalk<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
