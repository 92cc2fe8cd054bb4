//! The subcommands of `ursactl migrate` and `move`: they move proxies from a running Kuma 2. The two control planes are never connected.
//! Each has a *stand-in*, a Dataplane without a connection, for every proxy of the other. The commands keep no state of their own, so each
//! can be repeated.
use clap::Subcommand;
use ursa_ctl_client::error::Result;

use crate::access::MeshArgs;

mod delivery;
mod export;
mod fields;
mod identities;
mod machines;
mod obstacles;
mod planes;
mod status;
mod successors;

#[derive(Subcommand, Clone, Debug)]
pub enum MoveCommand {
    /// Print the resources of a Kuma control plane, with its CAs, for `ursactl migrate`; --mesh limits it to one mesh
    Export(export::MoveExportArgs),
    /// Issue the token for a machine's converted Dataplane; it binds the name and all labels
    Token(machines::MoveTokenArgs),
    /// Before you stop a machine's sidecar: end the calls from the proxies of the other control plane
    Withdraw(machines::MoveWithdrawArgs),
    /// Wait until a machine's sidecar is ready at Kuma or at Ursa, and let the proxies of the other call it
    Announce(machines::MoveMachinesArgs),
    /// Show which proxies are left at Kuma, and the next step
    Status(status::MoveStatusArgs),
    /// When all proxies have moved: replace Kuma's CA and SPIFFE IDs with Ursa's own
    Identities(identities::MoveIdentitiesArgs),
}

impl MoveCommand {
    pub fn run(&self) -> Result<()> {
        match self {
            Self::Export(export) => export.run(),
            Self::Token(token) => token.run(),
            Self::Withdraw(withdraw) => withdraw.run(),
            Self::Announce(machines) => machines.announce(),
            Self::Status(status) => status.run(),
            Self::Identities(identities) => identities.run(),
        }
    }

    /// The connection flags of the chosen subcommand.
    pub fn place(&mut self) -> &mut MeshArgs {
        match self {
            Self::Export(export) => &mut export.place,
            Self::Token(token) => &mut token.place,
            Self::Withdraw(withdraw) => &mut withdraw.machines.place,
            Self::Announce(machines) => &mut machines.place,
            Self::Status(status) => &mut status.place,
            Self::Identities(identities) => &mut identities.place,
        }
    }
}
