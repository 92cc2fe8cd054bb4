//! Joins the declaration of a route to its handler, and takes the types of the request and the response from the handler's signature.
use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures::{FutureExt, future::BoxFuture};
use schemars::{JsonSchema, SchemaGenerator};

use super::operation::{Content, Operation};
use super::{call::Call, input::Input};
use crate::base::{Answer, RawAnswer};

/// Declares routes, and returns them as a `Vec<Route>`. Each has a summary, a method, a path, a [`Handler`], a [`crate::Right`], and then
/// any fields of [`Operation`]. The fields in brackets apply to all routes. `docs/develop/adding-a-route.md` has an example.
#[macro_export]
macro_rules! routes {
    ([$($shared:ident: $default:expr),*]
     $($(#[doc = $summary:literal])* $method:ident $path:expr => $handler:expr, $right:expr $(, $field:ident: $value:expr)*;)+) => {{
        #[allow(unused_imports, reason = "a route may have no parameters")]
        use $crate::{Right::*, parameters::*};
        let shared = $crate::Operation { $($shared: $default.into(),)* ..Default::default() };
        vec![$({
            let (path, summary) = ($path.to_string(), concat!($($summary),*).trim().to_owned());
            let operation = $crate::Operation { method: axum::http::Method::$method, path, summary, right: $right, ..shared.clone() };
            $crate::Route::new($crate::Operation { $($field: $value.into(),)* ..operation }, $handler)
        }),+]
    }};
}

/// A declared route with its handler.
pub struct Route {
    pub(crate) operation: Operation,
    pub(crate) handler: Box<dyn Fn(Call, Body) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl Route {
    pub fn new<A, H: Handler<A>>(mut operation: Operation, handler: H) -> Self {
        operation.request = operation.request.or(H::REQUEST);
        operation.response = operation.response.or(H::RESPONSE);
        let handler = Box::new(move |call, body| handler.run(call, body));
        Self { operation, handler }
    }
}

/// The result of a handler: an [`Answer`] or a [`RawAnswer`].
pub trait Outcome: IntoResponse + 'static {
    const CONTENT: Option<Content> = None;
}

impl Outcome for RawAnswer {}

impl<T: JsonSchema + 'static> Outcome for Answer<T> {
    const CONTENT: Option<Content> = Some(Content::Type(SchemaGenerator::subschema_for::<T>));
}

/// An async function of a [`Call`], and optionally of an [`Input`]. In a pair `(state, function)`, the function gets a clone of the state
/// as its first argument. `A` only tells these four forms apart.
pub trait Handler<A>: Send + Sync + 'static {
    const REQUEST: Option<Content> = None;
    const RESPONSE: Option<Content>;

    fn run(&self, call: Call, body: Body) -> BoxFuture<'static, Response>;
}

macro_rules! handler {
    ($this:ty, [$($S:ident)?], [$($B:ident)?], $parts:pat => $function:ident($($state:ident)?)) => {
        impl<F, R, $($S: Clone + Send + Sync + 'static,)? $($B: JsonSchema)?> Handler<(($($S,)?), ($($B,)?))> for $this
        where
            F: Fn($($S,)? Call, $(Input<$B>)?) -> R + Send + Sync + 'static,
            R: Future<Output: Outcome> + Send + 'static,
        {
            $(const REQUEST: Option<Content> = Some(Content::Type(SchemaGenerator::subschema_for::<$B>));)?
            const RESPONSE: Option<Content> = <R::Output as Outcome>::CONTENT;

            fn run(&self, call: Call, _body: Body) -> BoxFuture<'static, Response> {
                let $parts = self;
                $function($($state.clone(),)? call, $(Input::<$B>::new(_body))?).map(IntoResponse::into_response).boxed()
            }
        }
    };
}

handler!(F, [], [], function => function());
handler!(F, [], [B], function => function());
handler!((S, F), [S], [], (state, function) => function(state));
handler!((S, F), [S], [B], (state, function) => function(state));
