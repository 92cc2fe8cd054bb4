//! The steps of the demo, one file each. Each step gets the [`super::Demo`] as the previous one left it, and adds its actions and checks to
//! the report.
pub mod bring_up;
pub mod canary;
pub mod faults;
pub mod identity;
pub mod limit;
pub mod locality;
pub mod propagation;
pub mod rollout;
pub mod secrets;
pub mod survive;
pub mod traffic;
