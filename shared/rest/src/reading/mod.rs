//! Reads resources, their history and statistics, and how far a change has spread.
mod applied;
pub(crate) mod history;
pub(crate) mod in_effect;
mod insights;
mod list;
pub(crate) mod lost;
pub(crate) mod past;
pub(crate) mod resource;
mod statistics;
pub(crate) mod stored;
mod totals;
pub(crate) mod wait;

pub(crate) fn routes() -> Vec<crate::ApiRoute> {
    let all = [
        applied::routes(),
        history::routes(),
        insights::routes(),
        list::routes(),
        lost::routes(),
        resource::routes(),
    ];
    all.into_iter().flatten().collect()
}
