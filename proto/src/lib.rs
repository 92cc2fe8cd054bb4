//! Protobuf messages and gRPC services: the delta protocol that KDS and ADS share, and KDS itself.
//!
//! The field numbers match those of Kuma and Envoy. The messages are defined here, so that nothing outside `zone-cp` compiles envoy-types. The only
//! logic in this crate is the [`codec`].
#![allow(clippy::all, missing_docs, rustdoc::all)]

mod codec;

/// The generated packages, nested as prost requires. Use the short re-exports below instead.
pub mod pkg {
    pub mod envoy {
        pub mod service {
            pub mod discovery {
                pub mod v3 {
                    tonic::include_proto!("envoy.service.discovery.v3");
                }
            }
        }
    }
    pub mod kuma {
        pub mod mesh {
            pub mod v1alpha1 {
                tonic::include_proto!("kuma.mesh.v1alpha1");
            }
        }
        pub mod system {
            pub mod v1alpha1 {
                tonic::include_proto!("kuma.system.v1alpha1");
            }
        }
    }
    pub mod ursa {
        pub mod peer {
            pub mod v1 {
                tonic::include_proto!("ursa.peer.v1");
            }
        }
    }
}

/// The delta discovery messages, which both KDS and ADS use.
pub use pkg::envoy::service::discovery::v3 as discovery;
/// KDS services and messages, and Kuma's mesh resources that are protobuf.
pub use pkg::kuma::mesh::v1alpha1 as kds;
/// Kuma's system resources that are protobuf.
pub use pkg::kuma::system::v1alpha1 as system;
/// Traffic between the nodes of one replicated store.
pub use pkg::ursa::peer::v1 as peer;

/// `google.protobuf.Any`. Clones share the value, so a resource that goes to many peers is encoded once and never copied.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Any {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: bytes::Bytes,
}

/// The compiled descriptors of all `.proto` files, for converting between JSON and protobuf by reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The compiled descriptors of Envoy's configuration messages, including extensions. `proto/envoy.py` names their source.
pub const ENVOY_DESCRIPTOR_SET: &[u8] = include_bytes!("../envoy.bin");
