use serde_json::Value;

use super::{containers::SPIRE_VOLUME, *};

mod copies;
mod limits;
mod neighbours;
mod stored_config;

fn sidecar() -> Sidecar {
    Sidecar {
        zone: "east".into(),
        image: "localhost/ursa-proxy:1".into(),
        pull_secrets: Vec::new(),
        user: 5678,
        control_plane_ip: None,
        control_plane: "https://zone-cp.ursa-system.svc:5678".into(),
        ca_pem: "PEM".into(),
        spire: false,
        virtual_ips: Default::default(),
        cni: false,
        resources: serde_json::from_value(json!({"limits": {"memory": "1Gi"}})).unwrap(),
        init_resources: None,
        store_config: true,
    }
}

fn typed(pod: &Value) -> Pod {
    Pod::deserialize(pod).unwrap()
}

/// Returns the Pod after its admission, or `None` if it stays as it is.
fn patch(pod: &Value, mesh: &str, sidecar: &Sidecar, patches: &Patches) -> Result<Option<Value>, String> {
    let injection = super::patch(&typed(pod), mesh, sidecar, patches).map_err(|error| error.to_string())?;
    Ok(injection.map(|injection| {
        let mut pod = pod.clone();
        pod.as_object_mut().unwrap().entry("metadata").or_insert(json!({}));
        json_patch::patch(&mut pod, &injection.patch).unwrap();
        pod
    }))
}

fn warnings(pod: &Value) -> Vec<String> {
    super::warnings(&typed(pod))
}

fn value<'a>(pod: &'a Value, path: &str) -> &'a Value {
    pod.pointer(path).unwrap()
}

#[test]
fn pod_of_a_later_kubernetes_keeps_its_unknown_fields_and_values() {
    let container = |name: &str| {
        json!({"name": name, "later": 1, "restartPolicy": "Later", "ports": [{"containerPort": 9001, "protocol": "QUIC", "later": 2}],
            "lifecycle": {"later": 3, "postStart": {"later": 4}}, "readinessProbe": {"later": 5, "tcpSocket": {"port": 80}}})
    };
    let pod = json!({"metadata": {"later": 6}, "spec": {
        "later": 7, "dnsPolicy": "Later", "containers": [container("web")], "initContainers": [container("cache")],
        "volumes": [{"name": "data", "later": {}}],
    }});
    let mut patches = Patches::default();
    let of_later_field = json!({"sidecarPatch": [{"op": "add", "path": "/later", "value": 8}]});
    patches.take("later", &of_later_field).unwrap();
    let patched = patch(&pod, "default", &sidecar(), &patches).unwrap().unwrap();
    let rewritten = |name: &str| {
        let mut container = container(name);
        container["readinessProbe"] = json!({"later": 5, "httpGet": {"path": "/tcp/80", "port": PROBES, "scheme": "HTTP"}});
        container
    };
    let (spec, mut web) = (&patched["spec"], rewritten("web"));
    web["lifecycle"]["preStop"] = json!({"sleep": {"seconds": 2}});
    assert_eq!((&spec["containers"][0], &spec["initContainers"][2]), (&web, &rewritten("cache")));
    assert_eq!(spec["volumes"][0], pod["spec"]["volumes"][0]);
    let others = json!([
        patched["metadata"]["later"],
        spec["later"],
        spec["initContainers"][1]["later"],
        spec["dnsPolicy"]
    ]);
    assert_eq!(others, json!([6, 7, 8, "Later"]));
}

#[test]
fn pod_gets_its_sidecar_first_and_its_probes_go_through_it() {
    let free = json!({"traffic.kuma.io/exclude-outbound-ports-for-uids": "tcp:443:1000; udp:53:0"});
    let pod = json!({"metadata": {"labels": {"app": "web"}, "annotations": free}, "spec": {
        "initContainers": [{"name": "migrate"}, {"name": "cache", "restartPolicy": "Always", "startupProbe": {"tcpSocket": {"port": 6379}}}],
        "containers": [{"name": "web", "ports": [{"name": "http", "containerPort": 8080}],
            "readinessProbe": {"httpGet": {"path": "/health", "port": "http"}, "periodSeconds": 2},
            "livenessProbe": {"tcpSocket": {"port": 6379}}, "startupProbe": {"exec": {"command": ["true"]}}}],
    }});
    let patch = patch(&pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
    let names: Vec<&str> = value(&patch, "/spec/initContainers")
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, [INIT, SIDECAR, "migrate", "cache"]);
    let cache = &value(&patch, "/spec/initContainers")[3];
    assert_eq!(cache["startupProbe"]["httpGet"]["path"], "/tcp/6379");
    let web = &value(&patch, "/spec/containers")[0];
    assert_eq!(
        web["readinessProbe"],
        json!({"httpGet": {"path": "/8080/health", "port": 15007, "scheme": "HTTP"}, "periodSeconds": 2})
    );
    assert_eq!(web["livenessProbe"]["httpGet"]["path"], "/tcp/6379");
    assert_eq!(web["lifecycle"]["preStop"]["sleep"]["seconds"], 2);
    assert_eq!(web["startupProbe"], json!({"exec": {"command": ["true"]}}));
    assert_eq!(value(&patch, "/metadata/labels"), &json!({"app": "web", "kuma.io/mesh": "default"}));
    let args = |container: usize| value(&patch, "/spec/initContainers")[container]["args"].to_string();
    assert!(
        args(1).contains("--app-probe=/8080/health") && args(1).contains("--app-probe=/tcp/6379"),
        "{}",
        args(1)
    );
    assert!(
        args(0).contains("--exclude-outbound-ports-for-uids=tcp:443:1000\",\"--exclude-outbound-ports-for-uids=udp:53:0"),
        "{}",
        args(0)
    );
}

#[test]
fn opted_out_or_conflicting_pods_get_no_sidecar() {
    let of = |pod: Value| patch(&pod, "default", &sidecar(), &Patches::default());
    let containers = json!([{"name": "web"}]);
    assert_eq!(
        of(json!({"metadata": {"labels": {INJECTION: "disabled"}}, "spec": {"containers": containers}})),
        Ok(None)
    );
    assert_eq!(of(json!({"spec": {"containers": [{"name": SIDECAR}]}})), Ok(None));
    assert!(
        of(json!({"spec": {"hostNetwork": true, "containers": containers}}))
            .unwrap_err()
            .contains("hostNetwork")
    );
    let own = json!([{"name": "web", "securityContext": {"runAsUser": platform::DEFAULT_USER}}]);
    assert!(of(json!({"spec": {"containers": own}})).unwrap_err().contains("web"));
    let all = of(json!({"spec": {"containers": containers, "securityContext": {"runAsUser": platform::DEFAULT_USER}}}));
    assert!(all.unwrap_err().contains("web"));
    let taken = json!([{"name": "web", "ports": [{"containerPort": PROBES}]}]);
    let chosen = json!({"metadata": {"annotations": {PROBE_PORT: PROBES.to_string()}}, "spec": {"containers": taken}});
    assert!(of(chosen).unwrap_err().contains(PROBE_PORT));
    let over_udp =
        |port: u16| of(json!({"spec": {"containers": [{"name": "web", "ports": [{"containerPort": port, "protocol": "UDP"}]}]}}));
    assert!(over_udp(PROBES).unwrap().is_some());
    assert!(over_udp(DNS).unwrap_err().contains("15053"));
    let gateway = of(json!({"metadata": {"annotations": {GATEWAY: "enabled"}}, "spec": {"containers": taken}}));
    let redirected = value(&gateway.unwrap().unwrap(), "/spec/initContainers")[0]["args"].to_string();
    assert!(redirected.contains("--redirect-inbound=false"), "{redirected}");
    let moved = json!({"metadata": {"annotations": {PROBE_PORT: "9009"}}, "spec": {"containers": taken}});
    assert!(of(moved).unwrap().is_some());
}

#[test]
fn unrewritten_probe_ports_are_excluded_from_redirection() {
    let mut pod = json!({"metadata": {"annotations": {PROBE_PORT: "0"}}, "spec": {"containers": [{
        "name": "web", "ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/health", "port": "http"}}, "livenessProbe": {"grpc": {"port": 9000}},
        "lifecycle": {"preStop": {"httpGet": {"port": 8081}}, "postStart": {"httpGet": {"port": 8082, "host": "example.com"}}},
    }]}});
    let args = |pod: &Value| {
        let patch = patch(pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
        let args = value(&patch, "/spec/initContainers")[0]["args"].as_array().cloned().unwrap();
        let excluded = args.iter().filter_map(|arg| arg.as_str()?.strip_prefix("--exclude-inbound-ports="));
        excluded.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(args(&pod), ["8080", "8081", "9000", "9902"]);
    pod["metadata"] = json!({});
    assert_eq!(args(&pod), ["9902", "15007"]);
}

#[test]
fn probe_proxy_takes_no_port_of_the_application() {
    let port_beside = |declared: u16, probed: u16| {
        let web = json!({"name": "web", "ports": [{"containerPort": declared}], "readinessProbe": {"httpGet": {"port": probed}}});
        let admit = |pod: &Value| patch(pod, "default", &sidecar(), &Patches::default()).unwrap();
        let pod = admit(&json!({"spec": {"containers": [web]}})).unwrap();
        assert_eq!(admit(&pod), None, "a second admission keeps the port");
        let probe = value(&pod, "/spec/containers/0/readinessProbe/httpGet");
        assert_eq!(probe["path"], format!("/{probed}/"));
        probe["port"].clone()
    };
    assert_eq!(port_beside(9001, 9001), 15007);
    assert_eq!(port_beside(15007, 80), 15008);
    assert_eq!(port_beside(15008, 15007), 15009);
}

#[test]
fn pre_stop_hook_uses_the_work_dir_and_a_gateway_only_sleeps() {
    let pod = json!({"metadata": {"annotations": {STOP_DELAY: "0"}}, "spec": {"containers": [{"name": "web"}]}});
    let pod = patch(&pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
    let proxy = value(&pod, "/spec/initContainers/1");
    let hook = json!({"preStop": {"exec": {"command": ["dataplane", "pre-stop", "--work-dir=/tmp/ursa"]}}});
    assert_eq!(proxy["lifecycle"], hook);
    assert!(proxy["args"].as_array().unwrap().contains(&json!("--work-dir=/tmp/ursa")));
    let (gateway, _) = proxy_alone("default", &sidecar(), 5);
    assert_eq!(json!(gateway.lifecycle), json!({"preStop": {"sleep": {"seconds": 5}}}));
}

#[test]
fn hooks_go_through_the_sidecar() {
    let hook = |port: Value, more: Value| {
        let mut asked = json!({"path": "/bye", "port": port});
        asked.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"httpGet": asked})
    };
    let of = |hook: &Value| {
        let lifecycle = json!({"postStart": hook, "preStop": {"exec": {"command": ["true"]}}});
        let pod =
            json!({"spec": {"containers": [{"name": "web", "ports": [{"name": "http", "containerPort": 8080}], "lifecycle": lifecycle}]}});
        let patch = patch(&pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
        let web = value(&patch, "/spec/containers")[0].clone();
        assert_eq!(web["lifecycle"]["preStop"], json!({"exec": {"command": ["true"]}}));
        let is_answered = value(&patch, "/spec/initContainers")[1]["args"]
            .to_string()
            .contains("--app-probe=/8080/bye");
        (web["lifecycle"]["postStart"].clone(), is_answered, warnings(&pod))
    };
    let passed = json!({"httpGet": {"path": "/8080/bye", "port": PROBES, "scheme": "HTTP"}});
    assert_eq!(of(&hook(json!("http"), json!({}))), (passed, true, Vec::new()));
    let elsewhere = hook(json!(80), json!({"host": "example.com"}));
    assert_eq!(
        of(&elsewhere),
        (elsewhere.clone(), false, Vec::new()),
        "it is not for the container"
    );
    let elsewhere = hook(json!(443), json!({"host": "example.com", "scheme": "HTTPS"}));
    assert_eq!(of(&elsewhere).2, Vec::<String>::new());
    let encrypted = hook(json!(8443), json!({"scheme": "HTTPS"}));
    let (same, is_answered, warnings) = of(&encrypted);
    assert!(
        same == encrypted && !is_answered && warnings[0].contains("postStart"),
        "{warnings:?}"
    );
}

#[test]
fn containers_that_another_webhook_adds_are_probed_through_the_sidecar_too() {
    let probed = |name: &str, path: &str| json!({"name": name, "readinessProbe": {"httpGet": {"path": path, "port": 8080}}});
    let mut pod = json!({"metadata": {"labels": {}, "annotations": {}}, "spec": {"containers": [{"name": "web"}]}});
    let again = |pod: &Value| patch(pod, "default", &sidecar(), &Patches::default()).unwrap();
    pod = again(&pod).unwrap();
    assert_eq!(again(&pod), None, "nobody has changed it");
    pod["spec"]["initContainers"][1]["image"] = json!("mirror.example.com/ursa-proxy:1");
    for (name, path, count) in [("agent", "/ready", 1), ("log", "/well", 2)] {
        pod["spec"]["containers"].as_array_mut().unwrap().push(probed(name, path));
        pod = again(&pod).unwrap();
        let probe = &pod["spec"]["containers"][count]["readinessProbe"]["httpGet"];
        assert_eq!((&probe["path"], &probe["port"]), (&json!(format!("/8080{path}")), &json!(PROBES)));
        let [init, sidecar] = [0, 1].map(|at| pod["spec"]["initContainers"][at]["args"].to_string());
        assert_eq!(init.matches("--exclude-inbound-ports=15007").count(), 1);
        assert_eq!(
            (
                sidecar.matches("--app-probe=").count(),
                sidecar.matches("--app-probe-port=15007").count()
            ),
            (count, 1)
        );
    }
    assert_eq!(pod["spec"]["initContainers"][1]["image"], "mirror.example.com/ursa-proxy:1");
    assert_eq!(again(&pod), None);
}

#[test]
fn socket_of_spire_is_mounted_by_the_chart_or_by_the_annotation() {
    let mounts = |spire: bool, annotations: Value| {
        let pod = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "web"}]}});
        let patch = patch(&pod, "default", &Sidecar { spire, ..sidecar() }, &Patches::default())?.unwrap();
        let has_volume = value(&patch, "/spec/volumes").to_string().contains("csi.spiffe.io");
        let container = value(&patch, "/spec/initContainers")[1].to_string();
        assert_eq!(container.contains("--spire-socket-path=/run/spire/sockets/"), has_volume);
        assert_eq!(container.contains(SPIRE_VOLUME), has_volume);
        Ok::<_, String>(has_volume)
    };
    assert_eq!((mounts(false, json!({})), mounts(true, json!({}))), (Ok(false), Ok(true)));
    assert_eq!(mounts(false, json!({SPIRE: "enabled"})), Ok(true));
    assert_eq!(mounts(true, json!({SPIRE: "false"})), Ok(false));
    assert!(mounts(true, json!({SPIRE: "maybe"})).unwrap_err().contains(SPIRE));
}

#[test]
fn with_the_cni_plugin_the_flags_of_the_init_container_are_an_annotation() {
    let annotations = json!({"traffic.kuma.io/exclude-outbound-ports": "443", REDIRECT: "[]"});
    let pod = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "web"}]}});
    let with_cni = Sidecar { cni: true, ..sidecar() };
    let [with_init, with_plugin] =
        [&sidecar(), &with_cni].map(|sidecar| patch(&pod, "default", sidecar, &Patches::default()).unwrap().unwrap());
    assert_eq!(value(&with_init, "/metadata/annotations").get(REDIRECT), None);
    let flags = value(&with_plugin, "/metadata/annotations")[REDIRECT].as_str().unwrap();
    let flags: Vec<Value> = serde_json::from_str(flags).unwrap();
    assert_eq!(flags, value(&with_init, "/spec/initContainers")[0]["args"].as_array().unwrap()[2..]);
    let [only] = value(&with_plugin, "/spec/initContainers").as_array().unwrap().as_slice() else {
        panic!("{with_plugin}")
    };
    assert!(only["args"].to_string().contains("--cni-flags=$(CNI_FLAGS)"));
    assert_eq!(only["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");

    // Another webhook adds a container with a probe.
    let added = json!({"name": "agent", "livenessProbe": {"tcpSocket": {"port": 81}}});
    let pod = json!({
        "metadata": {"annotations": value(&with_plugin, "/metadata/annotations")},
        "spec": {"initContainers": [only], "containers": [added]},
    });
    let again = patch(&pod, "default", &with_cni, &Patches::default()).unwrap().unwrap();
    let flags = value(&again, "/metadata/annotations/ursa.io~1redirect").as_str().unwrap();
    assert!(
        flags.ends_with(r#""--exclude-outbound-ports=443","--exclude-inbound-ports=15007"]"#),
        "{flags}"
    );
}

#[test]
fn annotations_reach_the_containers_or_are_refused_at_admission() {
    let admit = |key: &str, text: &str| {
        let pod = json!({"metadata": {"annotations": {key: text}}, "spec": {"containers": [{"name": "web"}]}});
        let patch = patch(&pod, "default", &sidecar(), &Patches::default());
        assert_eq!(warnings(&pod), Vec::<String>::new());
        patch.map(|patch| value(&patch.unwrap(), "/spec/initContainers").to_string())
    };
    for (key, text, effect) in [
        ("kuma.io/sidecar-proxy-concurrency", "4", "--concurrency=4"),
        ("kuma.io/sidecar-drain-time", "1m0.5s", "--drain-time=60500ms"),
        ("kuma.io/envoy-log-level", "warn", "--envoy-log-level=warning"),
        (
            "kuma.io/envoy-component-log-level",
            "rbac:debug, dns:warn",
            "-log-level=rbac:debug,dns:warning",
        ),
        ("kuma.io/transparent-proxying-ip-family-mode", "IPv4", "--ip-family-mode=ipv4"),
        ("kuma.io/sidecar-env-vars", "A=1; B=x=y;", r#"{"name":"B","value":"x=y"}"#),
        (reachable::ANNOTATION, "refs: []", r#"{"limits":{"memory":"1Gi"}}"#),
    ] {
        assert!(admit(key, text).unwrap().contains(effect), "{key}");
        assert!(admit(key, "many").unwrap_err().contains(key));
    }
}

#[test]
fn annotation_of_the_mesh_without_effect_is_a_warning() {
    let annotations = [
        ("kuma.io/sidecar-injection", "disabled"),
        ("traffic.kuma.io/iptables-logs", "true"),
        ("ursa.io/stop-dealy", "1"),
        ("kuma.io/wait-for-dataplane-ready", "true"),
        ("makuma.io/team", "a"),
        ("team", "a"),
    ];
    let expected = [
        "annotation kuma.io/sidecar-injection has no effect: make it a label",
        "annotation traffic.kuma.io/iptables-logs has no effect",
        "annotation ursa.io/stop-dealy has no effect",
    ];
    assert_eq!(ignored(annotations.into_iter()), expected);
}

#[test]
fn https_and_grpc_probes_are_rewritten_compatibly_with_older_sidecars() {
    let pod = json!({"spec": {"containers": [{"name": "web",
        "readinessProbe": {"grpc": {"port": 9090, "service": "shop.Pay"}},
        "livenessProbe": {"httpGet": {"path": "/health", "port": 8443, "scheme": "HTTPS"}},
    }]}});
    let patch = patch(&pod, "default", &sidecar(), &Patches::default()).unwrap().unwrap();
    let args = value(&patch, "/spec/initContainers")[1]["args"].as_array().unwrap();
    for (probe, path, exact) in [
        ("readinessProbe", "/grpc/9090", "/grpc/9090/shop.Pay"),
        ("livenessProbe", "/tcp/8443", "/https/8443/health"),
    ] {
        let expected = json!({"path": path, "port": PROBES, "scheme": "HTTP", "httpHeaders": [{"name": "X-Ursa-Probe", "value": exact}]});
        assert_eq!(value(&patch, "/spec/containers")[0][probe], json!({"httpGet": expected}));
        assert!(
            [path, exact]
                .iter()
                .all(|path| args.contains(&json!(format!("--app-probe={path}"))))
        );
    }
}

#[test]
fn pod_is_refused_if_an_annotation_means_another_mesh_than_it_would_join() {
    let metadata = |(label, annotation): (Option<&str>, Option<&str>)| kube::api::ObjectMeta {
        labels: label.map(|mesh| [(MESH.to_owned(), mesh.to_owned())].into()),
        annotations: annotation.map(|mesh| [(MESH.to_owned(), mesh.to_owned())].into()),
        ..Default::default()
    };
    let (shop, other, default) = (Some("shop"), Some("other"), Some("default"));
    for (pod, namespace, expected) in [
        ((None, None), (None, None), default),
        ((None, None), (None, default), default),
        ((None, None), (None, shop), None),
        ((None, shop), (None, None), None),
        ((None, shop), (other, None), None),
        ((None, shop), (shop, None), shop),
        ((None, None), (shop, other), shop),
        ((shop, other), (None, other), shop),
    ] {
        let (pod, namespace) = (metadata(pod), metadata(namespace));
        assert_eq!(chosen_mesh(&[&pod, &namespace]).ok(), expected, "{pod:?} {namespace:?}");
    }
}
