//! Removes the dynamic module from stored resources, for an Envoy that cannot load it.
//!
//! This program has no types of Envoy. But a filter, a transport socket and an entry of a map all have their name as the first field, and
//! the zone ends the name of each one that needs the module in the same way (`zone-cp/envoy/src/encode/module.rs`).
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use ursa_module::EXTENSION;

use super::ResourcesByType;

/// Maximum depth of nested messages. Envoy accepts 100.
const MAX_DEPTH: usize = 100;

pub(crate) fn remove(resources: &mut ResourcesByType) {
    for resource in resources.values_mut().flat_map(|of_type| of_type.values_mut()) {
        if let Some(body) = edited(&resource.body, MAX_DEPTH) {
            resource.body = body.into();
            // The zone must not take this for the resource that it has sent.
            resource.version.insert(0, '-');
        }
    }
}

/// Returns the number and the content of the next field, if it has a length, and moves past the field.
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<Option<(u32, &'a [u8])>> {
    match decode_key(rest).ok()? {
        (number, WireType::LengthDelimited) => {
            let length = decode_varint(rest).ok()?.try_into().ok()?;
            Some(Some((number, rest.split_off(..length)?)))
        }
        (number, other) => skip_field(other, number, rest, DecodeContext::default()).ok().map(|()| None),
    }
}

fn needs_module(mut message: &[u8]) -> bool {
    let is_ours = |name: &[u8]| name.rsplit(|byte| *byte == b'/').next() == Some(EXTENSION.as_bytes());
    // A message that begins with another message could end in such a name by chance, but has bytes that are no text.
    matches!(next_field(&mut message), Some(Some((1, name))) if is_ours(name) && name.iter().all(u8::is_ascii_graphic))
}

/// Returns the message without the parts that need the module. Returns `None` if it has none, or is no message.
fn edited(message: &[u8], depth: usize) -> Option<Vec<u8>> {
    message.windows(EXTENSION.len()).find(|window| *window == EXTENSION.as_bytes())?;
    let (mut rest, mut kept) = (message, Vec::with_capacity(message.len()));
    while let before @ [_, ..] = rest {
        match next_field(&mut rest)? {
            Some((_, content)) if needs_module(content) => {}
            Some((number, content)) if let Some(content) = edited(content, depth.checked_sub(1)?) => {
                encode_key(number, WireType::LengthDelimited, &mut kept);
                encode_varint(content.len() as u64, &mut kept);
                kept.extend(content);
            }
            _ => kept.extend(&before[..before.len() - rest.len()]),
        }
    }
    (kept.len() < message.len()).then_some(kept)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Named {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        parts: Vec<Named>,
        #[prost(uint64, tag = "3")]
        number: u64,
    }

    fn named<const N: usize>(name: &str, parts: [Named; N]) -> Named {
        Named {
            name: name.into(),
            parts: parts.into(),
            number: 300,
        }
    }

    #[test]
    fn only_the_parts_with_the_modules_name_are_removed() {
        let (ours, others) = (named(EXTENSION, []), named("orders.ursa.module", [named("ursa.module/a", [])]));
        let with = named(
            "listener",
            [named("chain", [ours, others.clone(), named("port@1/ursa.module", [])])],
        );
        let without = named("listener", [named("chain", [others])]).encode_to_vec();
        assert_eq!(edited(&with.encode_to_vec(), MAX_DEPTH).as_ref(), Some(&without));
        assert_eq!(edited(&without, MAX_DEPTH), None);
        assert_eq!(edited(b"\x12\x7fursa.module", MAX_DEPTH), None);
    }
}
