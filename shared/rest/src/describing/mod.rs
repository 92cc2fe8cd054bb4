//! Describes the API: the control plane, its caller, its kinds, and the OpenAPI document.
mod examples;
mod index;
mod openapi;
mod schemas;
mod types;

pub(crate) fn routes() -> Vec<crate::ApiRoute> {
    let all = [index::routes(), types::routes()];
    all.into_iter().flatten().collect()
}
