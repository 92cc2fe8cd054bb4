//! How a route is declared, and how a request reaches its handler.
pub(crate) mod call;
pub(crate) mod gate;
mod grants;
pub(crate) mod gui;
pub(crate) mod input;
pub(crate) mod operation;
pub(crate) mod route;
pub(crate) mod shared;

pub(crate) use call::{Call, REQUEST_ID_HEADER, set_revision};
pub(crate) use input::Input;
pub(crate) use operation::{Content, Operation, Right, collections, served_kinds};
pub(crate) use route::Route;
pub(crate) use shared::Shared;
