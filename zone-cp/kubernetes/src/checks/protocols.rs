//! Describes the ports of Services that stay TCP without being declared, for `ursactl check`. This module does no I/O.

use std::collections::BTreeMap;

use ursa_diagnosis::{CheckFinding, CheckStatus, FindingSubject, listed};
use ursa_model::port_protocol::{PortProtocolDeclaration, declare_command};

use crate::protocols::UndeclaredPort;

/// Maximum number of ports in the command of one finding. The next check lists the others.
const MAX_PORTS: usize = 20;

/// Returns one finding for each namespace with undeclared ports.
pub(super) fn findings<'a>(all: impl Iterator<Item = (&'a str, &'a UndeclaredPort)>) -> Vec<CheckFinding> {
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for (namespace, UndeclaredPort { mesh, proposal }) in all {
        by_namespace.entry((mesh, namespace)).or_default().push(proposal.clone());
    }
    let lists = by_namespace.into_iter().map(|((mesh, namespace), mut ports)| {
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
    lists.collect()
}
