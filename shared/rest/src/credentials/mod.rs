//! Issues tokens, and enrols machines.
mod enrolments;
mod tokens;

pub(crate) fn routes() -> Vec<crate::Route> {
    let all = [enrolments::routes(), tokens::routes()];
    all.into_iter().flatten().collect()
}
