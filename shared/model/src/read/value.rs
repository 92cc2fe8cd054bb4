//! A serde deserializer for a JSON value that tracks its path and reports errors in plain words. A missing or invalid value is replaced by a blank,
//! so that the rest of the document can be validated. A blank is an empty string, a zero duration, zero, an empty list, an object of blanks, or the
//! first variant of an enum.
//!
//! The deserializer also discovers the shape of types for [`crate::schema`]. In that mode every value is a blank, and a tracer records
//! which kind of value the type asks for.
//!
//! One [`Deserializer`] does both, because every resource type is compiled once per deserializer, and that dominates this crate's build time.

use std::{any::type_name, iter::Enumerate, mem, slice};

use serde::{
    Deserializer,
    de::{DeserializeSeed, Expected, MapAccess, SeqAccess, Visitor, value::BorrowedStrDeserializer},
    forward_to_deserialize_any,
};
use serde_json::{Value, map};

use super::{
    ParseContext,
    field_path::{Fault, FieldPath, Step},
};
use crate::{duration, schema::Shape};

pub(super) struct Reader<'a, 'de> {
    /// The JSON value. `None` means that the value is missing or invalid, and a default (a "blank") is read instead.
    pub(super) value: Option<&'de Value>,
    pub(super) place: &'a FieldPath<'a, 'de>,
    pub(super) notes: &'a ParseContext<'de>,
}

impl<'a, 'de> Reader<'a, 'de> {
    fn unfit(&self, wanted: &str) -> Fault<'de> {
        let found = match self.value {
            None | Some(Value::Null) => "nothing",
            Some(Value::Bool(_)) => "true or false",
            Some(Value::Number(_)) => "a number",
            Some(Value::String(_)) => "a text",
            Some(Value::Array(_)) => "a list",
            Some(Value::Object(_)) => "an object",
        };
        Fault::message(format!("must be {wanted}, not {found}"))
    }

    /// When a schema is being derived, records that the type expects a scalar here, and stops reading.
    fn wants_value(&self, kind: &str, visitor: &dyn Expected) -> Result<(), Fault<'de>> {
        let Some(tracer) = self.notes.tracer else { return Ok(()) };
        tracer.note_value(self.place.depth(), kind, visitor);
        Err(Fault::noted())
    }

    /// When a schema is being derived, records that the type expects `shape` here, and stops reading. Use it for a shape without child
    /// values.
    fn wants(&self, shape: Shape) -> Result<(), Fault<'de>> {
        self.wants_parts(shape)?.map_or(Ok(()), |_| Err(Fault::noted()))
    }

    /// When a schema is being derived, records that the type expects `shape` (an object, map or list) here. Returns the name of the child
    /// value to read next.
    fn wants_parts(&self, shape: Shape) -> Result<Option<&'static str>, Fault<'de>> {
        let Some(tracer) = self.notes.tracer else { return Ok(None) };
        let depth = self.place.depth();
        tracer.note(depth, shape);
        tracer.step(depth).map(Some).ok_or_else(Fault::noted)
    }

    /// Reads the value as an integer. Accepts `8080.0`, which some templates produce.
    fn whole(&self) -> Result<i128, Fault<'de>> {
        const WANTED: &str = "a whole number";
        let number = match self.value {
            None => Some(0),
            Some(Value::Number(n)) => n
                .as_i64()
                .map(i128::from)
                .or_else(|| n.as_u64().map(i128::from))
                .or_else(|| n.as_f64()?.to_string().parse().ok()),
            Some(Value::String(text)) => match text.trim().parse() {
                Ok(number) if self.notes.is_proto => Some(number),
                Ok(_) => return Err(Fault::message(format!("must be {WANTED}: leave out the quotes"))),
                Err(_) => None,
            },
            _ => None,
        };
        number.ok_or_else(|| match self.value {
            Some(Value::Number(_)) => Fault::message(format!("must be {WANTED}")),
            _ => self.unfit(WANTED),
        })
    }

    /// Returns the members of a struct or map. If the struct is missing or invalid, returns every field of its type, so that each field
    /// gets a default value.
    fn members(&self, of: Option<Type>) -> Result<Members<'a, 'de>, Fault<'de>> {
        let (entries, missing) = match (self.value, of) {
            (Some(Value::Object(map)), Some(of)) => (Some(map.iter()), self.notes.missing(self.place, map, of)),
            (Some(Value::Object(map)), None) => (Some(map.iter()), Vec::new()),
            (Some(_), _) => return Err(self.unfit("an object")),
            (None, of) => {
                let shape = of.map_or(Shape::Map, |of| Shape::Object(of.path, of.fields));
                let all = of.map_or(&[][..], |of| of.fields);
                let missing = match self.wants_parts(shape)? {
                    Some(one) => vec![one],
                    None => all.iter().rev().copied().collect(),
                };
                (None, missing)
            }
        };
        Ok(Members {
            place: self.place,
            notes: self.notes,
            of,
            entries,
            missing,
            current: None,
        })
    }

    fn items(&self) -> Result<Items<'a, 'de>, Fault<'de>> {
        let (items, has_blank) = match self.value {
            Some(Value::Array(items)) => (items.as_slice(), false),
            Some(_) => return Err(self.unfit("a list")),
            None => (&[][..], self.wants_parts(Shape::List)?.is_some()),
        };
        Ok(Items {
            place: self.place,
            notes: self.notes,
            entries: items.iter().enumerate(),
            has_blank,
        })
    }
}

macro_rules! whole_numbers {
    ($($read:ident $visit:ident $kind:ty;)*) => {$(
        fn $read<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
            self.wants_value("integer", &visitor)?;
            match <$kind>::try_from(self.whole()?) {
                Ok(number) => visitor.$visit(number),
                Err(_) if self.place.is_port() => Err(Fault::message("must be between 1 and 65535")),
                Err(_) => Err(Fault::message(format!("must be between {} and {}", <$kind>::MIN, <$kind>::MAX))),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for Reader<'_, 'de> {
    type Error = Fault<'de>;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        match self.value {
            None => {
                self.wants(Shape::Any)?;
                // The value is missing or invalid, so substitute 0. Types that take either a number or a string accept 0.
                visitor.visit_u64(0)
            }
            Some(Value::Null) => visitor.visit_unit(),
            Some(Value::Bool(value)) => visitor.visit_bool(*value),
            Some(Value::Number(number)) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
            Some(Value::String(text)) => visitor.visit_borrowed_str(text),
            Some(Value::Array(_)) => visitor.visit_seq(self.items()?),
            Some(Value::Object(_)) => visitor.visit_map(self.members(None)?),
        }
    }

    whole_numbers! {
        deserialize_i8 visit_i8 i8;
        deserialize_i16 visit_i16 i16;
        deserialize_i32 visit_i32 i32;
        deserialize_i64 visit_i64 i64;
        deserialize_u8 visit_u8 u8;
        deserialize_u16 visit_u16 u16;
        deserialize_u32 visit_u32 u32;
        deserialize_u64 visit_u64 u64;
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        match self.value {
            None => {
                self.wants_value("boolean", &visitor)?;
                visitor.visit_bool(false)
            }
            Some(Value::Bool(value)) => visitor.visit_bool(*value),
            Some(Value::String(text)) if matches!(text.as_str(), "true" | "false") => {
                Err(Fault::message("must be true or false: leave out the quotes"))
            }
            Some(_) => Err(self.unfit("true or false")),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        match self.value {
            None => {
                self.wants_value("number", &visitor)?;
                visitor.visit_f64(0.0)
            }
            Some(_) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        self.deserialize_f64(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        match self.value {
            None => {
                self.wants_value("string", &visitor)?;
                let is_duration = (&visitor as &dyn Expected).to_string() == duration::EXPECTED;
                visitor.visit_borrowed_str(if is_duration { "0s" } else { "" })
            }
            Some(Value::String(text)) => visitor.visit_borrowed_str(text),
            // Pass the number or boolean to the visitor first, because some types, such as a duration, give a better error message for it.
            Some(Value::Bool(_) | Value::Number(_)) => self
                .deserialize_any(visitor)
                .map_err(|fault| fault.or(Fault::message("must be a text: put it in quotes"))),
            Some(_) => Err(self.unfit("a text")),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        match self.value {
            None if self.notes.tracer.is_none() => visitor.visit_none(),
            Some(Value::Null) => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Fault<'de>> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        visitor.visit_seq(self.items()?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        visitor.visit_map(self.members(None)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault<'de>> {
        let path = type_name::<V::Value>();
        visitor.visit_map(self.members(Some(Type { name, path, fields }))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault<'de>> {
        let variant = match self.value {
            None => {
                self.wants(Shape::Choice(type_name::<V::Value>(), variants))?;
                variants.first()
            }
            Some(Value::String(text)) => variants.iter().find(|variant| *variant == text),
            // protobuf's JSON form also accepts an enum value as its number. Our enums list their variants in the order of the .proto file,
            // so the number is an index.
            Some(Value::Number(number)) if self.notes.is_proto => {
                let number = number.as_u64().and_then(|n| usize::try_from(n).ok());
                number.and_then(|n| variants.get(n))
            }
            Some(_) => None,
        };
        match variant {
            Some(variant) => visitor.visit_enum(BorrowedStrDeserializer::new(variant)),
            None => Err(Fault::not_among(variants)),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault<'de>> {
        self.wants(Shape::Any)?;
        visitor.visit_unit()
    }

    forward_to_deserialize_any! { char bytes byte_buf unit unit_struct tuple tuple_struct }
}

/// A type with named fields.
#[derive(Clone, Copy)]
pub(super) struct Type {
    pub(super) name: &'static str,
    /// The type's name with its module.
    path: &'static str,
    pub(super) fields: &'static [&'static str],
}

/// Deserializes a child value. Keep it small: it is compiled once per field type.
fn read_below<'de, S: DeserializeSeed<'de>>(
    seed: S,
    value: Option<&'de Value>,
    place: &FieldPath<'_, 'de>,
    notes: &ParseContext<'de>,
) -> Result<S::Value, Fault<'de>> {
    let value = if notes.is_blank(place) { None } else { value };
    match seed.deserialize(Reader { value, place, notes }) {
        Ok(read) => Ok(read),
        Err(fault) => Err(fault.at(place)),
    }
}

/// Iterates over the members of a JSON object, which are the fields of a struct or the entries of a map.
struct Members<'a, 'de> {
    place: &'a FieldPath<'a, 'de>,
    notes: &'a ParseContext<'de>,
    of: Option<Type>,
    /// The remaining members. `None` if the object is missing or invalid, and is replaced by a default.
    entries: Option<map::Iter<'de>>,
    /// The required fields that are missing. They are returned last, with default values.
    missing: Vec<&'de str>,
    /// The member whose key was returned last, with its value. The value is `None` if a default replaces it.
    current: Option<(&'de str, Option<&'de Value>)>,
}

impl<'a, 'de> Members<'a, 'de> {
    fn advance(&mut self) -> Option<&'de str> {
        self.current = self.next();
        self.current.map(|(name, _)| name)
    }

    fn next(&mut self) -> Option<(&'de str, Option<&'de Value>)> {
        for (key, value) in self.entries.iter_mut().flatten() {
            let key = key.as_str();
            let Some(of) = self.of else { return Some((key, Some(value))) };
            match self.notes.field(of, key) {
                Some(name) if !value.is_null() => return Some((name, Some(value))),
                Some(name) => self.notes.pass_null(self.place, name),
                None => self.notes.pass_unknown(self.place, key, value, of),
            }
        }
        self.missing.pop().map(|name| (name, None))
    }

    /// Takes the value of the current member, and returns it with its path.
    fn enter(&mut self) -> (Option<&'de Value>, FieldPath<'a, 'de>) {
        let (name, value) = self.current.take().unwrap_or_default();
        let step = if self.of.is_some() { Step::Field(name) } else { Step::Key(name) };
        // If the parser substituted a default for the whole object, its members are not in the document. Report them at the object's own
        // path.
        let is_in_blank = self.entries.is_none() && self.notes.tracer.is_none();
        (value, if is_in_blank { *self.place } else { self.place.below(step) })
    }
}

impl<'de> MapAccess<'de> for Members<'_, 'de> {
    type Error = Fault<'de>;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Fault<'de>> {
        match self.advance() {
            Some(name) => seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some),
            None => Ok(None),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Fault<'de>> {
        let (value, place) = self.enter();
        read_below(seed, value, &place, self.notes)
    }
}

struct Items<'a, 'de> {
    place: &'a FieldPath<'a, 'de>,
    notes: &'a ParseContext<'de>,
    entries: Enumerate<slice::Iter<'de, Value>>,
    /// Whether the list yields one placeholder item, so that the schema tracer learns the item type.
    has_blank: bool,
}

impl<'de> Items<'_, 'de> {
    fn advance(&mut self) -> Option<(usize, Option<&'de Value>)> {
        match self.entries.next() {
            Some((index, value)) => Some((index, Some(value))),
            None => mem::take(&mut self.has_blank).then_some((0, None)),
        }
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Fault<'de>;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Fault<'de>> {
        match self.advance() {
            Some((index, value)) => read_below(seed, value, &self.place.below(Step::Item(index)), self.notes).map(Some),
            None => Ok(None),
        }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.entries.len())
    }
}
