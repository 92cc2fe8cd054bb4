//! Joins the declaration of a route to its handler, and takes the types of the request and the response from the handler's signature.
use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures::{FutureExt, future::BoxFuture};
use schemars::{JsonSchema, SchemaGenerator};

use super::operation::{ApiOperation, BodySchema};
use super::{call::RequestContext, input::TypedBody};
use crate::base::{HandlerResult, RawHandlerResult};

/// Declares routes, and returns them as a `Vec<ApiRoute>`. Each has a summary, a method, a path, a [`RouteHandler`], a [`crate::RequiredPermission`], and then
/// any fields of [`ApiOperation`]. The fields in brackets apply to all routes. `docs/develop/adding-a-route.md` has an example.
#[macro_export]
macro_rules! routes {
    ([$($shared:ident: $default:expr),*]
     $($(#[doc = $summary:literal])* $method:ident $path:expr => $handler:expr, $right:expr $(, $field:ident: $value:expr)*;)+) => {{
        #[allow(unused_imports, reason = "a route may have no parameters")]
        use $crate::{RequiredPermission::*, parameters::*};
        let shared = $crate::ApiOperation { $($shared: $default.into(),)* ..Default::default() };
        vec![$({
            let (path, summary) = ($path.to_string(), concat!($($summary),*).trim().to_owned());
            let operation = $crate::ApiOperation { method: axum::http::Method::$method, path, summary, right: $right, ..shared.clone() };
            $crate::ApiRoute::new($crate::ApiOperation { $($field: $value.into(),)* ..operation }, $handler)
        }),+]
    }};
}

/// A declared route with its handler.
pub struct ApiRoute {
    pub(crate) operation: ApiOperation,
    pub(crate) handler: Box<dyn Fn(RequestContext, Body) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl ApiRoute {
    pub fn new<A, H: RouteHandler<A>>(mut operation: ApiOperation, handler: H) -> Self {
        operation.request = operation.request.or(H::REQUEST);
        operation.response = operation.response.or(H::RESPONSE);
        let handler = Box::new(move |call, body| handler.run(call, body));
        Self { operation, handler }
    }
}

/// The result of a handler: an [`HandlerResult`] or a [`RawHandlerResult`].
pub trait HandlerOutput: IntoResponse + 'static {
    const CONTENT: Option<BodySchema> = None;
}

impl HandlerOutput for RawHandlerResult {}

impl<T: JsonSchema + 'static> HandlerOutput for HandlerResult<T> {
    const CONTENT: Option<BodySchema> = Some(BodySchema::Type(SchemaGenerator::subschema_for::<T>));
}

/// An async function of a [`RequestContext`], and optionally of an [`TypedBody`]. In a pair `(state, function)`, the function gets a clone of the state
/// as its first argument. `A` only tells these four forms apart.
pub trait RouteHandler<A>: Send + Sync + 'static {
    const REQUEST: Option<BodySchema> = None;
    const RESPONSE: Option<BodySchema>;

    fn run(&self, call: RequestContext, body: Body) -> BoxFuture<'static, Response>;
}

macro_rules! handler {
    ($this:ty, [$($S:ident)?], [$($B:ident)?], $parts:pat => $function:ident($($state:ident)?)) => {
        impl<F, R, $($S: Clone + Send + Sync + 'static,)? $($B: JsonSchema)?> RouteHandler<(($($S,)?), ($($B,)?))> for $this
        where
            F: Fn($($S,)? RequestContext, $(TypedBody<$B>)?) -> R + Send + Sync + 'static,
            R: Future<Output: HandlerOutput> + Send + 'static,
        {
            $(const REQUEST: Option<BodySchema> = Some(BodySchema::Type(SchemaGenerator::subschema_for::<$B>));)?
            const RESPONSE: Option<BodySchema> = <R::Output as HandlerOutput>::CONTENT;

            fn run(&self, call: RequestContext, _body: Body) -> BoxFuture<'static, Response> {
                let $parts = self;
                $function($($state.clone(),)? call, $(TypedBody::<$B>::new(_body))?).map(IntoResponse::into_response).boxed()
            }
        }
    };
}

handler!(F, [], [], function => function());
handler!(F, [], [B], function => function());
handler!((S, F), [S], [], (state, function) => function(state));
handler!((S, F), [S], [B], (state, function) => function(state));
