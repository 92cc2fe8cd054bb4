//! Derives resources from the zone's own, in the same step as the change that causes them: MeshServices, Workloads, MeshZoneAddresses, CAs and
//! MeshTrusts. Everything here is pure, except that [`trust`] and [`rotation`] make keys and [`external_sources`] reads files.

pub mod addresses;
pub mod called;
pub mod external_sources;
pub(crate) mod pending;
mod relayed;
pub mod rotation;
pub mod services;
pub(crate) mod serving;
pub mod trust;
pub mod workloads;

use time::OffsetDateTime;
use ursa_model::Timestamp;
use ursa_state::{Op, View};
use ursa_zone_world::world::World;

use crate::connections::Connected;

/// Returns the ops that make all derived resources match the world; none if they already do.
pub fn derive(world: &World, view: &View, connected: &Connected, now: Timestamp, problems: &mut Vec<String>) -> Vec<Op> {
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
