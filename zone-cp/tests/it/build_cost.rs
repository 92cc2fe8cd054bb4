//! Measures the cost of three things:
//!
//! - Changing one endpoint with 1,000 proxies, when all proxies are rebuilt and when only the affected ones are.
//! - Building the next `ZoneSnapshot`, as the zone grows.
//! - Building one proxy that calls every service by name.
//!
//! Run with `--ignored --nocapture`. Compare only figures from the same run.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use crate::support::{MESH, ZoneFixture, spiffe_id};
use hdrhistogram::Histogram;
use serde_json::json;
use tokio::time::Instant;
use ursa_model::labels;
use ursa_zone_envoy::{ProxyConfigEncoder, build, build_tracked, snapshot::XdsResourceSet};
use ursa_zone_world::proxy::ProxyId;

const SERVICES: usize = 100;
const PROXIES: usize = 1_000;
/// Number of services that each proxy calls.
const OUTBOUNDS: usize = 5;
const CHANGES: usize = 20;

fn networking(i: usize, address: u32) -> serde_json::Value {
    let outbound: Vec<_> = (0..OUTBOUNDS)
        .map(|n| {
            let to = format!("s{}", (i * 7 + n * 13 + 1) % SERVICES);
            json!({"port": 20_000 + n, "backendRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: to}, "port": 80}})
        })
        .collect();
    let address = format!("10.{}.{}.{}", address, i / 250, i % 250 + 1);
    json!({"address": address, "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}], "outbound": outbound})
}

#[test]
#[ignore = "a measurement"]
fn endpoint_change_rebuilds_only_the_proxies_that_use_it() {
    let mut zone = ZoneFixture::new("east");
    zone.put_default_policies();
    let ports = json!([{"name": "http", "port": 80, "targetPort": "http", "appProtocol": "http"}]);
    for i in 0..SERVICES {
        zone.put_service(&format!("s{i}"), "east", ports.clone(), &[spiffe_id("east", "x")], false);
    }
    for i in 0..PROXIES {
        zone.put_dataplane(&format!("p{i}"), &format!("s{}", i % SERVICES), networking(i, 0));
    }
    let ids: Vec<ProxyId> = (0..PROXIES).map(|i| ProxyId::new(MESH, &format!("p{i}"))).collect();
    let encoder = ProxyConfigEncoder::default();
    let mut world = zone.world();
    let mut reads: BTreeMap<&ProxyId, _> = ids.iter().map(|id| (id, build_tracked(&world, id, &encoder).unwrap().1)).collect();
    let mut times: BTreeMap<&str, Histogram<u64>> = BTreeMap::new();
    let mut took = |what, since: Instant| {
        let micros = u64::try_from(since.elapsed().as_micros()).unwrap();
        times
            .entry(what)
            .or_insert_with(|| Histogram::new(3).unwrap())
            .record(micros)
            .unwrap();
    };
    let mut built = 0;
    for change in 0..CHANGES {
        let i = change * 37 % PROXIES;
        zone.put_dataplane(
            &format!("p{i}"),
            &format!("s{}", i % SERVICES),
            networking(i, u32::try_from(change).unwrap() + 1),
        );
        let start = Instant::now();
        let next = zone.next_world(&world);
        took("world", start);
        let start = Instant::now();
        for id in &ids {
            assert!(build(&next, id, &encoder).is_some());
        }
        took("all proxies", start);
        let start = Instant::now();
        for id in &ids {
            if reads[id].is_affected_by(&next.changes[MESH]) {
                reads.insert(id, build_tracked(&next, id, &encoder).unwrap().1);
                built += 1;
            }
        }
        took("those that read it", start);
        world = next;
    }
    for (what, times) in &times {
        println!(
            "{what}: p50 {} us, p99 {} us",
            times.value_at_quantile(0.5),
            times.value_at_quantile(0.99)
        );
    }
    println!("{} of {PROXIES} proxies built per change", built / CHANGES);
    assert!(built < CHANGES * PROXIES / 4, "{built} built");
}

/// Measures the time to build the next `ZoneSnapshot`. After each change, the build visits all resources of the mesh, but parses only the
/// changed ones.
#[test]
#[ignore = "a measurement"]
fn measure_world_rebuild_in_a_large_zone() {
    for proxies in [1_000, 10_000] {
        let mut zone = ZoneFixture::new("east");
        zone.put_default_policies();
        let services = proxies / 10;
        let ports = json!([{"name": "http", "port": 80, "targetPort": "http", "appProtocol": "http"}]);
        for i in 0..services {
            zone.put_service(&format!("s{i}"), "east", ports.clone(), &[spiffe_id("east", "x")], false);
        }
        let put = |zone: &mut ZoneFixture, i: usize, round: u32| {
            zone.put_dataplane(&format!("p{i}"), &format!("s{}", i % services), networking(i, round));
        };
        for i in 0..proxies {
            put(&mut zone, i, 0);
        }
        let mut times: BTreeMap<&str, Histogram<u64>> = BTreeMap::new();
        let mut world = zone.world();
        let mut measure = |what, zone: &mut ZoneFixture| {
            let start = Instant::now();
            let next = zone.next_world(&world);
            let micros = u64::try_from(start.elapsed().as_micros()).unwrap();
            times
                .entry(what)
                .or_insert_with(|| Histogram::new(3).unwrap())
                .record(micros)
                .unwrap();
            assert!(!next.same(&world));
            world = next;
        };
        for change in 1..=CHANGES {
            put(&mut zone, change * 37 % proxies, u32::try_from(change).unwrap());
            measure("an endpoint", &mut zone);
            zone.put_service(
                &format!("s{}", change % services),
                "east",
                ports.clone(),
                &[spiffe_id("east", &format!("y{change}"))],
                false,
            );
            measure("a service", &mut zone);
        }
        for (what, times) in &times {
            let [p50, p99] = [0.5, 0.99].map(|q| times.value_at_quantile(q));
            println!("{proxies} proxies and {services} services, {what} changes: the next world takes p50 {p50} us, p99 {p99} us");
        }
    }
}

/// A proxy that may call any service by its hostname has a listener for every service. Its configuration is rebuilt whenever a service
/// changes.
#[test]
#[ignore = "a measurement"]
fn measure_build_of_a_proxy_that_calls_every_service() {
    let mut zone = ZoneFixture::new("east");
    zone.put_default_policies();
    let ports = json!([{"name": "http", "port": 80, "targetPort": "http", "appProtocol": "http"}]);
    for i in 0..1_000 {
        zone.put_service(&format!("s{i}"), "east", ports.clone(), &[spiffe_id("east", "x")], false);
    }
    let some: Vec<_> = (0..OUTBOUNDS)
        .map(|n| json!({"kind": "MeshService", "name": format!("s{n}")}))
        .collect();
    for (name, reachable) in [("all", json!(null)), ("five", json!({"refs": some}))] {
        let mut proxying = json!({"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
        if !reachable.is_null() {
            proxying["reachableBackends"] = reachable;
        }
        zone.put_dataplane(name, name, json!({"address": "10.0.0.1", "transparentProxying": proxying}));
    }
    let (world, encoder) = (zone.world(), ProxyConfigEncoder::default());
    for name in ["all", "five"] {
        let mut times = Histogram::<u64>::new(3).unwrap();
        let mut bytes = 0;
        for _ in 0..CHANGES {
            let start = Instant::now();
            let snapshot = build(&world, &ProxyId::new(MESH, name), &encoder).unwrap();
            times.record(u64::try_from(start.elapsed().as_micros()).unwrap()).unwrap();
            bytes = snapshot
                .resources
                .values()
                .flat_map(XdsResourceSet::values)
                .map(|r| r.bytes.len())
                .sum();
        }
        let [p50, p99] = [0.5, 0.99].map(|q| times.value_at_quantile(q));
        println!("{name} of 1,000 services: built in p50 {p50} us, p99 {p99} us; {bytes} bytes of configuration");
    }
}
