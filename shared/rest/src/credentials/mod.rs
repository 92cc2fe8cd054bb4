//! Issues, lists and revokes tokens, and enrols machines.
mod enrolments;
pub(crate) mod records;
mod revocation;
mod tokens;
mod zone_keys;

pub(crate) fn routes() -> Vec<crate::ApiRoute> {
    let all = [enrolments::routes(), tokens::routes(), records::routes(), revocation::routes()];
    all.into_iter().flatten().collect()
}
