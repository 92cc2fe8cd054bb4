//! Reads the stored routes of a mesh as [`RouteSplit`]s.

use ursa_model::Kind;
use ursa_policy::DestinationIndex;
pub use ursa_policy::splits::RouteSplit;
use ursa_state::ResourceCatalog;

/// Returns the rules of the mesh's routes that send the calls of a MeshService to backends.
pub fn route_splits<'a>(catalog: &ResourceCatalog, mesh: &str, destinations: &'a DestinationIndex) -> Vec<RouteSplit<'a>> {
    let routes = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute].map(|kind| catalog.list_in(kind, mesh));
    let mut splits = ursa_policy::splits::route_splits(routes.iter().flatten(), destinations);
    splits.retain(|split| split.parent.service().is_some());
    splits
}
