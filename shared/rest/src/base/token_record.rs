//! The names of the Configs that record issued tokens.
use ursa_model::{Kind, ResourceKey};

/// The name of each record begins with this text.
pub(crate) const PREFIX: &str = "ursa-token-";

pub(crate) fn is_token_record(key: &ResourceKey) -> bool {
    key.kind() == Kind::Config && key.name().starts_with(PREFIX)
}
