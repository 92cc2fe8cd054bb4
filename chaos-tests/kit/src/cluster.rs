//! Tests in a real Kubernetes cluster: the one of `KUBECONFIG`, in which `chaos-tests/cluster/run.sh` has installed both charts.
//!
//! ```ignore
//! let cluster = KubeTestCluster::shared().await;
//! let mesh = cluster.mesh("calls").await;
//! let shop = mesh.namespace("shop").await;
//! shop.apply(PODS).run().await;
//! shop.ready("client").await;
//! shop.exec("client", "wget -q -O- http://web/").prints("hello").await;
//! shop.apply(TYPO).refused("did you mean").await;
//! ```
//!
//! A test waits for what becomes true, and asserts a refusal once. It needs `kubectl`, and a route to the addresses of Services, as a node
//! has. The environment names what differs between clusters:
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `NAMESPACE` | the global control plane's namespace, and the prefix of all others | `ursa-check` |
//! | `SHELL_IMAGE` | an image with BusyBox, for the tests' Pods | `busybox:1` |
//! | `KEEP` | if set, the namespaces of a failed test stay | |
mod calls;
mod command;
mod connection;
mod namespace;
mod objects;
mod polling;
mod rest;

pub use calls::{PodCallCounts, PodCallLoop};
pub use command::{CommandOutput, TestCommand};
pub use connection::{KubeTestCluster, ZONE, setting};
pub use namespace::{KubeTestMesh, TestNamespace};
pub use objects::{condition, wait_for, wait_for_list};
pub use polling::{CommandFailure, wait};
pub use rest::AdminRestClient;
