//! The steps of the demo, one file each. Each step gets the [`ursa_harness::mesh::DemoMesh`] as the previous one left it, and adds its actions and checks to
//! the report.
pub mod canary;
pub mod faults;
pub mod limit;
pub mod locality;
pub mod propagation;
pub mod rollout;
pub mod secrets;
pub mod survive;
pub mod traffic;
