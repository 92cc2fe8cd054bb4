//! `ursactl apply --prune` with a real global control plane and a zone.
use serde_json::{Value, json};
use ursa_harness::clouds::proxies::{identity, resource};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;

use crate::outages::verdicts::items;

fn timeout(name: &str) -> Value {
    resource(
        "MeshTimeout",
        name,
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]}),
    )
}

#[tokio::test]
async fn prune_lifts_a_denial_only_on_request_and_warns() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.start_global(port::KDS).await.unwrap();
    // A mesh without identities refuses the denial of a caller.
    clouds.node(1).unwrap().put(identity()).await.unwrap();
    let run = async |command: &str| clouds.ursactl_with_notes(&Vec::from_iter(command.split(' '))).await.unwrap();
    let folder = clouds.paths.data.join("git");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("a.yaml"), timeout("a").to_string()).unwrap();
    let denial = run("deny spiffe://default.east.mesh.local/workload/web --dry-run").await.1;
    std::fs::write(folder.join("denial.yaml"), denial).unwrap();
    assert!(run("apply --prune --set git -f git").await.0);
    std::fs::remove_file(folder.join("denial.yaml")).unwrap();

    let (is_done, _, printed) = run("rollback 1 meshtrafficpermissions --dry-run").await;
    assert!(is_done && printed.contains("this lifts a denial"), "{printed}");
    let (is_done, _, printed) = run("apply --prune --set git -f git").await;
    assert!(!is_done && printed.contains("--prune-also Denial"), "{printed}");
    assert!(run("get mtp").await.1.contains("deny-workload-web"));
    let (is_done, _, printed) = run("apply --prune --set git -f git --prune-also denial").await;
    assert!(is_done && printed.contains("this lifts a denial"), "{printed}");
    assert!(!run("get mtp").await.1.contains("deny-workload-web"));
}

#[tokio::test]
async fn prune_deletes_only_resources_dropped_from_the_applied_set() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zone("east", port::KDS, &[]).await.unwrap();
    let (global, east) = (clouds.node(1).unwrap(), clouds.zone("east").unwrap());
    let names = async || {
        let list = global.get("/meshes/default/meshtimeouts").await.unwrap();
        let names = items(&list, "items")
            .iter()
            .filter_map(|item| item["labels"]["kuma.io/display-name"].as_str());
        Vec::from_iter(names.filter(|name| !name.starts_with("mesh-")).map(str::to_owned)).join(" ")
    };
    global.put(timeout("by-hand")).await.unwrap();
    let mut of_zone = timeout("of-zone");
    of_zone["labels"] = json!({"ursa.io/set": "git"});
    wait::until("the zone takes a policy", async || east.put(of_zone.clone()).await.is_ok()).await;
    wait::for_state("the global has it", &names, |names| names == "by-hand of-zone").await;

    let folder = clouds.paths.data.join("git");
    std::fs::create_dir(&folder).unwrap();
    let object = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout", "metadata": {"name": "b"}, "spec": timeout("b")["spec"]});
    for (file, document) in [
        ("a.yaml", timeout("a")),
        ("b.yaml", object),
        ("mesh.yaml", json!({"type": "Mesh", "name": "other"})),
    ] {
        std::fs::write(folder.join(file), document.to_string()).unwrap();
    }
    let run = async |words: &[&str]| {
        clouds
            .ursactl(&[words, &["--prune", "--set", "git", "-f", "git"]].concat())
            .await
            .unwrap()
    };
    assert!(run(&["apply"]).await.0 && run(&["diff"]).await.0);
    assert_eq!(names().await, "a b by-hand of-zone");

    let mut shadow = timeout("a");
    shadow["labels"] = json!({"kuma.io/effect": "shadow"});
    for document in [shadow, timeout("a")] {
        std::fs::write(folder.join("a.yaml"), document.to_string()).unwrap();
        assert!(run(&["diff"]).await.1.contains("kuma.io/effect") && run(&["apply"]).await.0);
        let stored = global.get("/meshes/default/meshtimeouts/a").await.unwrap();
        assert_eq!(stored["labels"]["kuma.io/effect"], document["labels"]["kuma.io/effect"]);
    }

    std::fs::rename(folder.join("b.yaml"), folder.join("b.yaml.txt")).unwrap();
    assert!(!run(&["apply"]).await.0, "a file that is not read");
    std::fs::remove_file(folder.join("b.yaml.txt")).unwrap();
    std::fs::write(folder.join("b.yaml"), "").unwrap();
    assert!(!run(&["apply"]).await.0, "an empty file");
    assert_eq!(names().await, "a b by-hand of-zone");

    std::fs::remove_file(folder.join("b.yaml")).unwrap();
    let (is_same, difference) = run(&["diff"]).await;
    assert!(!is_same && difference.contains("- name: b"), "{difference}");
    let (_, plan) = run(&["apply", "--plan"]).await;
    assert!(plan.contains("MeshTimeout default/b would be deleted"), "{plan}");
    assert_eq!(names().await, "a b by-hand of-zone");
    let hash = plan.rsplit("Plan: ").next().unwrap().trim();
    assert!(run(&["apply", "--plan", hash]).await.0);
    assert_eq!(names().await, "a by-hand of-zone");

    std::fs::remove_file(folder.join("mesh.yaml")).unwrap();
    assert!(!run(&["apply"]).await.0 && global.get("/meshes/other").await.is_ok());
    let mut of_others = timeout("of-others");
    of_others["mesh"] = json!("other");
    std::fs::write(folder.join("still.yaml"), of_others.to_string()).unwrap();
    assert!(
        clouds
            .ursactl(&["apply", "--set", "others", "-f", "git/still.yaml"])
            .await
            .unwrap()
            .0
    );
    assert!(
        !run(&["apply", "--prune-also", "mesh"]).await.0,
        "the files have a resource in the mesh"
    );
    std::fs::remove_file(folder.join("still.yaml")).unwrap();
    for words in [&["diff"][..], &["apply", "--dry-run"]] {
        let (_, shown) = run(&[words, &["--prune-also", "mesh"]].concat()).await;
        assert!(
            shown.contains("MeshTimeout other/of-others would be deleted with its owner"),
            "{shown}"
        );
    }
    let (_, shown) = run(&["apply", "--prune-also", "mesh"]).await;
    assert!(
        shown.contains("Mesh other deleted\n") && shown.contains("MeshTimeout other/of-others deleted"),
        "{shown}"
    );
    assert!(global.get("/meshes/other").await.is_err());

    std::fs::write(folder.join("c.yaml"), timeout("c").to_string()).unwrap();
    std::fs::remove_file(folder.join("a.yaml")).unwrap();
    assert!(run(&["apply", "--rollout", "east; rest", "--rollout-name", "commit"]).await.0);
    let rollout = global.get("/meshes/default/rollouts/commit").await.unwrap();
    assert_eq!(items(&rollout["spec"], "changes").len(), 2, "{rollout}");

    std::fs::remove_file(folder.join("c.yaml")).unwrap();
    assert!(!run(&["apply"]).await.0, "an empty folder");
    assert_eq!(names().await, "a by-hand of-zone");
}
