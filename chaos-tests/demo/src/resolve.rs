//! Name resolution for the steps that call by name.
use std::net::SocketAddr;

use anyhow::Context as _;

/// Resolves a name through the system's resolver, as an application does.
pub(crate) async fn resolve(name: &str) -> anyhow::Result<SocketAddr> {
    let mut all = tokio::net::lookup_host((name, 80)).await?;
    all.next().with_context(|| format!("{name} has no address"))
}
