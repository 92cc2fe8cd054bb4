//! Fast deserialization of internally tagged enums, such as `{"command":"change",...}`.
//!
//! Every replica deserializes every log entry, so speed matters. For an internally tagged enum, serde first buffers the whole entry in a
//! tree, which takes a third of the deserialization time. This crate writes the tag first, so that the content can be read without
//! buffering. Input with the tag in another position takes serde's usual path.
use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize,
    de::{Error as _, MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_json::{Map, Value};

/// An internally tagged enum with a fast path for its most common variant. `any` calls serde's derived code for the others.
pub(crate) trait Tagged: Sized {
    const TAG: &'static str;
    /// The tag of the variant that takes the fast path.
    const USUAL: &'static str;
    /// The content of the variant that takes the fast path.
    type Content: for<'de> Deserialize<'de>;

    fn usual(content: Self::Content) -> Self;
    fn any(value: Value) -> Result<Self, serde_json::Error>;
}

pub(crate) struct TagFirst<T>(pub(crate) PhantomData<T>);

impl<'de, T: Tagged> Visitor<'de> for TagFirst<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a map with {:?}", T::TAG)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<T, A::Error> {
        let mut all = Map::new();
        if let Some((key, value)) = map.next_entry::<String, Value>()? {
            if key == T::TAG && value == T::USUAL {
                return T::Content::deserialize(MapAccessDeserializer::new(map)).map(T::usual);
            }
            all.insert(key, value);
        }
        while let Some((key, value)) = map.next_entry()? {
            all.insert(key, value);
        }
        T::any(Value::Object(all)).map_err(A::Error::custom)
    }
}

/// Implements `Serialize` and `Deserialize` for `$enum`, whose serde traits must be derived with `remote = "Self"`.
macro_rules! tag_first {
    ($enum:ident, $tag:literal, $variant:ident($content:ty) = $usual:literal) => {
        impl crate::tagged::Tagged for $enum {
            const TAG: &'static str = $tag;
            const USUAL: &'static str = $usual;
            type Content = $content;

            fn usual(content: $content) -> Self {
                Self::$variant(content)
            }

            fn any(value: Value) -> Result<Self, serde_json::Error> {
                Self::deserialize(value)
            }
        }

        impl<'de> Deserialize<'de> for $enum {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                d.deserialize_map(crate::tagged::TagFirst(std::marker::PhantomData))
            }
        }

        impl Serialize for $enum {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, s)
            }
        }
    };
}
pub(crate) use tag_first;

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, ResourceKey};

    use crate::{Changeset, PutOp, StoreCommand, WriteOp, WritePrecondition};

    fn all() -> Vec<StoreCommand> {
        let key = ResourceKey::new(Kind::MeshService, "m", "s").unwrap();
        let put = PutOp {
            key: key.clone(),
            labels: [("a".to_owned(), "b".to_owned())].into(),
            spec: json!({"op": "delete", "command": "init", "n": [1, -2, 0.1, 1e300, u64::MAX, null, "\u{1}\"é"]}),
            status: Some(json!({})),
            owner: ResourceKey::mesh_itself("m").ok(),
            expect: WritePrecondition::Version(7),
        };
        let ops = vec![WriteOp::Put(put), WriteOp::delete(key)];
        vec![
            StoreCommand::Change(Changeset {
                ops,
                ..Changeset::default()
            }),
            StoreCommand::Compact { floor: 3 },
            StoreCommand::RaiseFeatureLevel { level: 4 },
        ]
    }

    /// The tag may be at any position, as with serde's derived code.
    #[test]
    fn command_tag_parses_at_any_position() {
        for command in all() {
            let text = serde_json::to_string(&command).unwrap();
            assert!(text.starts_with(r#"{"command":""#), "{text}");
            assert_eq!(serde_json::from_str::<StoreCommand>(&text).unwrap(), command);
            // A `Value` sorts its keys: `at` comes before `command`, and `expect` before `op`.
            let sorted = serde_json::to_string(&serde_json::to_value(&command).unwrap()).unwrap();
            assert_eq!(serde_json::from_str::<StoreCommand>(&sorted).unwrap(), command);
        }
    }

    #[test]
    fn malformed_commands_are_rejected() {
        for text in [
            "{}",
            "[]",
            "3",
            r#"{"command":"other"}"#,
            r#"{"command":"change"}"#,
            r#"{"command":"compact"}"#,
            r#"{"command":["change"],"ops":[]}"#,
            r#"{"ops":[]}"#,
        ] {
            assert!(serde_json::from_str::<StoreCommand>(text).is_err(), "{text}");
        }
    }
}
