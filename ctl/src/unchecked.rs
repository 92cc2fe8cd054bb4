//! Decides whether a plan or a check counts as passed although some zones gave no answer.
use ursa_api::applied::ZoneSyncStateList;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::Result;

/// Returns those of the `silent` zones that should have answered. A zone that runs Kuma or has never connected cannot answer, and a
/// disabled one gets no change.
pub(crate) fn expected_zones(client: &mut BlockingClient, mut silent: Vec<String>) -> Result<Vec<String>> {
    if silent.is_empty() {
        return Ok(silent);
    }
    let states: ZoneSyncStateList = client.read_as("/zones/_applied")?;
    let zones = client.list("/zones", usize::MAX)?;
    silent.retain(|name| {
        let cannot_answer = states.zones.iter().any(|zone| zone.name == *name && !zone.reports);
        let is_disabled = zones.iter().any(|zone| zone["name"] == name.as_str() && zone["enabled"] == false);
        !cannot_answer && !is_disabled
    });
    Ok(silent)
}
