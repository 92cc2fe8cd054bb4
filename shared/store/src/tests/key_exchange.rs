//! Tests the key exchange between nodes.
use std::sync::Arc;

use rustls::NamedGroup;
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::nodes::TestNodeCa;
use crate::net::tls::Identity;

#[tokio::test]
async fn nodes_choose_a_post_quantum_key_exchange() {
    let ca = TestNodeCa::new("cluster");
    let [one, two] = [1, 2].map(|node| Arc::new(Identity::new(node, watch::channel(Arc::new(ca.tls(node))).1).unwrap()));
    let (near, far) = tokio::io::duplex(1 << 16);
    let connecting = TlsConnector::from(one.client_config(2)).connect("ursa-node".try_into().unwrap(), near);
    let (client, _server) = tokio::try_join!(connecting, TlsAcceptor::from(two.server_config()).accept(far)).unwrap();
    let chosen = client.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(chosen.name(), NamedGroup::X25519MLKEM768);
}
