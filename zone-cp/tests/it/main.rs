//! Integration tests of the zone control plane. They are one program, because linking is most of the cost of each test program.
//!
//! `build_*` test a proxy's configuration without Envoy, and `envoy_*` with real Envoys. `ads_server` and `xds_machine` test the protocol. `derive`
//! and `leases` test what a zone derives from its resources. The other modules are shared support code.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

#[path = "build_support/ads.rs"]
mod ads;
mod ads_server;
#[path = "build_support/arb.rs"]
mod arb;
mod build_cost;
mod build_demo;
mod build_endpoint_labels;
mod build_external;
mod build_gateway;
mod build_guards;
mod build_lost_callers;
mod build_metrics;
mod build_on_demand;
mod build_relay;
mod build_remote;
mod build_security;
mod build_services;
mod build_sick;
mod build_tables;
mod build_tenants;
mod build_transparent;
mod build_worlds;
mod common;
#[path = "build_support/demo.rs"]
mod demo;
mod derive;
mod encryption;
#[path = "build_support/envoy.rs"]
mod envoy;
mod envoy_authorization;
mod envoy_calls;
mod envoy_clients;
mod envoy_config;
mod envoy_edge;
mod envoy_external;
mod envoy_fail_closed;
mod envoy_functions;
mod envoy_gateway;
mod envoy_inputs;
mod envoy_life;
mod envoy_login;
mod envoy_metrics;
mod envoy_names;
mod envoy_open_connections;
mod envoy_paths;
mod envoy_permissions;
mod envoy_policies;
mod envoy_questions;
mod envoy_quotas;
mod envoy_refusals;
mod envoy_retries;
mod envoy_revocation;
mod envoy_services;
mod envoy_spellings;
mod envoy_tokens;
mod envoy_traffic;
mod envoy_workloads;
mod events;
#[path = "build_support/gateway.rs"]
mod gateway;
#[path = "build_support/guards.rs"]
mod guards;
#[path = "build_support/hostile.rs"]
mod hostile;
#[path = "build_support/https.rs"]
mod https;
mod leases;
mod life_support;
mod monitoring;
#[path = "build_support/new_mesh.rs"]
mod new_mesh;
mod scale_from_zero;
#[path = "../../../shared/store/src/testing/scanner.rs"]
mod scanner;
mod silent_ingress;
#[path = "build_support/mod.rs"]
mod support;
mod vault;
mod workloads;
mod xds_machine;
mod xds_support;
