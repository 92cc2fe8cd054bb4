//! Inspects the running mesh: policies of proxies, Envoys, traffic and health.
mod audits;
mod confs;
mod envoy;
mod evidence;
pub(crate) mod health;
mod hostnames;
mod layout;
mod rules;
mod selection;
mod suggestions;
mod tap;
mod traffic;
mod why;

pub(crate) fn routes() -> Vec<crate::ApiRoute> {
    let all = [
        audits::routes(),
        confs::routes(),
        envoy::routes(),
        health::routes(),
        hostnames::routes(),
        layout::routes(),
        rules::routes(),
        selection::routes(),
        suggestions::routes(),
        tap::routes(),
        traffic::routes(),
        why::routes(),
    ];
    all.into_iter().flatten().collect()
}
