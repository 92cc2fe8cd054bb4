//! The basics of requests and responses: bodies, query parameters, errors, and the JSON form of resources.
pub(crate) mod absent;
pub(crate) mod body;
mod depth;
mod envelope;
pub(crate) mod error;
pub(crate) mod kubernetes;
pub mod parameters;
pub(crate) mod query;
pub(crate) mod reply;

pub(crate) use envelope::{Envelope, Overview, Sni, etag, insight_of};
pub(crate) use error::{Error, ErrorBody, MAX_VIOLATIONS};
pub(crate) use parameters::QueryParameter;
pub(crate) use query::{Filter, QueryString};
pub(crate) use reply::{EVENT_STREAM, HandlerResult, LINES, RawHandlerResult, accepts, forward, json, ok, reply};
