//! Describes the ports of Services that stay TCP without being declared, for `ursactl check`. This module does no I/O.

use std::collections::BTreeMap;

use ursa_diagnosis::{CheckFinding, CheckStatus, FindingSubject, listed};
use ursa_model::{
    kind::mesh::{BY_NAME, PORT_PROTOCOLS},
    port_protocol::{PortProtocolDeclaration, declare_command},
};

use crate::protocols::UndeclaredPort;

/// Maximum number of ports in the command of one finding. The next check lists the others.
const MAX_PORTS: usize = 20;

/// Returns one finding for each mesh that could read the names of ports, and one for each namespace with other undeclared ports.
pub(super) fn findings<'a>(all: impl Iterator<Item = (&'a str, &'a UndeclaredPort)>) -> Vec<CheckFinding> {
    let (mut named, mut others) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for (
        namespace,
        UndeclaredPort {
            mesh,
            proposal,
            awaits_mesh,
        },
    ) in all
    {
        match awaits_mesh {
            true => named.entry(mesh).or_default().push(format!("{namespace}/{}", proposal.title())),
            false => others.entry((mesh, namespace)).or_default().push(proposal.clone()),
        }
    }
    let offers = named.into_iter().map(|(mesh, ports)| {
        let message = format!(
            "Mesh {mesh} does not read protocols from the names of ports, so it counts no failed requests at {}",
            listed(ports)
        );
        let advice = format!(
            "If these ports speak what their names say, run `ursactl edit mesh {mesh}` and add the label `{PORT_PROTOCOLS}: {BY_NAME}`. \
             That closes their open connections once. With the value `declared`, you declare each port"
        );
        CheckFinding::new(CheckStatus::Warning, message, advice).about(FindingSubject::mesh(mesh))
    });
    let lists = others.into_iter().map(|((mesh, namespace), mut ports)| {
        let message = format!(
            "In namespace {namespace}, ports without a protocol stay TCP, so the mesh counts no failed requests at {}",
            listed(ports.iter().map(PortProtocolDeclaration::title))
        );
        ports.truncate(MAX_PORTS);
        let advice = format!(
            "Declare each as http, http2, grpc or tcp. Check the proposed values, and run: {}",
            declare_command("kubectl", namespace, &ports)
        );
        CheckFinding::new(CheckStatus::Warning, message, advice).about(FindingSubject {
            namespace: namespace.to_owned(),
            ..FindingSubject::mesh(mesh)
        })
    });
    offers.chain(lists).collect()
}
