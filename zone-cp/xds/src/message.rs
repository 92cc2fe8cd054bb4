//! Struct expressions for Envoy's messages.

/// Builds a message of `envoy-types` from the syntax of a struct expression, which Rust refuses because the messages are `#[non_exhaustive]`.
///
/// Fields that are not named have their default, or come from the base after `..`. Unlike in a struct expression, the base is evaluated first.
#[macro_export]
macro_rules! message {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($type:path { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        $crate::message!($type { $($field $(: $value)?,)+ ..Default::default() })
    };
    ($type:path { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut message: $type = $base;
        $(message.$field = $crate::message!(@value $field $($value)?);)+
        message
    }};
}
