//! Derives MeshServices, Workloads, MeshZoneAddresses, CAs and MeshTrusts from the zone's other resources, in the same step as the change
//! that causes them. The code here has no side effects, except that [`trust`] and [`rotation`] generate keys and [`external_sources`] reads
//! files.

pub mod addresses;
pub mod called;
pub mod external_sources;
pub(crate) mod origin;
pub(crate) mod pending;
mod relayed;
pub mod rotation;
pub mod services;
pub(crate) mod serving;
mod tls_switch;
pub mod trust;
pub mod workloads;

use time::OffsetDateTime;
use ursa_model::Timestamp;
use ursa_state::{StoreView, WriteOp};
use ursa_zone_world::world::ZoneSnapshot;

use crate::connections::ConnectedProxies;

/// Returns the store operations that bring all derived resources up to date with the `ZoneSnapshot`. The list is empty if nothing must
/// change.
pub fn derive(
    world: &ZoneSnapshot,
    view: &StoreView,
    connected: &ConnectedProxies,
    now: Timestamp,
    problems: &mut Vec<String>,
) -> Vec<WriteOp> {
    let advertised = serving::advertised(world, connected.iter());
    let mut ops = Vec::new();
    for mesh in world.meshes.values() {
        for identity in mesh.identities.iter() {
            ops.extend(trust::wanted(world, mesh, identity, OffsetDateTime::now_utc(), problems));
            ops.extend(rotation::wanted(world, mesh, identity, view, OffsetDateTime::now_utc()));
        }
        ops.extend(services::wanted(world, mesh, serving::routes_lanes(mesh, connected), now, problems));
        ops.extend(addresses::wanted(world, mesh, view, &advertised, connected, problems));
    }
    ops
}
