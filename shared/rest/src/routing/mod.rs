//! How a route is declared, and how a request reaches its handler.
pub(crate) mod call;
pub(crate) mod gate;
mod grants;
pub(crate) mod gui;
pub(crate) mod input;
pub(crate) mod operation;
pub(crate) mod route;
pub(crate) mod shared;

pub(crate) use call::{REQUEST_ID_HEADER, RequestContext, set_revision};
pub(crate) use input::TypedBody;
pub(crate) use operation::{ApiOperation, BodySchema, RequiredPermission, collections, served_kinds};
pub(crate) use route::ApiRoute;
pub(crate) use shared::Shared;
