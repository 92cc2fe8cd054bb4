//! Tests how files become resources, and which inputs `--prune` refuses.
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::json;

use super::*;
use crate::kinds::testing::kinds;

fn read(text: &str, variables: &[&str]) -> Result<Vec<Document>> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("f.yaml");
    std::fs::write(&file, text).unwrap();
    let files = Files {
        files: vec![file],
        variables: variables.iter().map(|v| (*v).to_owned()).collect(),
        ..Files::default()
    };
    files.in_order(&kinds(), "here")
}

fn paths(documents: &[Document]) -> Vec<String> {
    documents.iter().map(|d| d.kind.item(&d.mesh, &d.name)).collect()
}

#[test]
fn several_documents_of_every_form_are_read() {
    let text = "# first\n---\ntype: Mesh\nname: a\n--- # second\nType: meshtimeout\nNAME: b\n---\n\n---\n{\"type\": \"Zone\", \"name\": \"c\"}\n...\n";
    let all = read(text, &[]).unwrap();
    assert_eq!(paths(&all), ["/meshes/a", "/zones/c", "/meshes/here/meshtimeouts/b"]);
    assert_eq!(all[2].value, json!({"type": "MeshTimeout", "mesh": "here", "name": "b"}));
    let list = read("{\"total\": 1, \"items\": [{\"type\": \"Zone\", \"name\": \"c\"}]}", &[]).unwrap();
    assert_eq!(paths(&list), ["/zones/c"]);
    for text in [
        "[{\"type\": \"Zone\", \"name\": \"c\"}]",
        "- type: Zone\n  name: c\n",
        "%YAML 1.2\n---\ntype: Zone\nname: c\n",
    ] {
        assert_eq!(paths(&read(text, &[]).unwrap()), ["/zones/c"], "{text}");
    }
}

#[test]
fn kubernetes_objects_parse_to_the_same_resources() {
    let objects = "apiVersion: kuma.io/v1alpha1\nkind: Mesh\nmetadata: {name: a}\nspec: {skipCreatingInitialPolicies: ['*']}\n---\n\
        apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\nmetadata: {name: b, namespace: ursa-system, labels: {kuma.io/mesh: a}}\nspec: {to: []}\n";
    let resources = "type: Mesh\nname: a\nskipCreatingInitialPolicies: ['*']\n---\n\
        type: MeshTimeout\nmesh: a\nname: b\nlabels: {kuma.io/mesh: a}\nspec: {to: []}\n";
    let values = |text| Vec::from_iter(read(text, &[]).unwrap().into_iter().map(|document| document.value));
    assert_eq!(values(objects), values(resources));
}

#[test]
fn mistakes_are_named_with_file_and_line() {
    for (text, wanted) in [
        ("", "no resource"),
        ("name: x\n", "`type` is missing"),
        ("type: Mesh\n", "`name` is missing in this Mesh"),
        ("type: Mesh\nname: 12\n", "write \"12\", with quotes"),
        ("type: Mesh\nname: x\n---\ntype: Mesh\nname: x\n", "is there twice: in"),
        ("type: Mesh\nname: x\n---\ntype: Mesh\nname: [\n", "line 5"),
        ("apiVersion: v1\nkind: Secret\n", "kubectl"),
        (
            "apiVersion: kuma.io/v1alpha2\nkind: Mesh\n",
            "\"kuma.io/v1alpha2\" is not supported",
        ),
        ("apiversion: kuma.io/v1alpha1\nkind: Mesh\n", "write `apiVersion`"),
        ("apiVersion: kuma.io/v1alpha1\nKind: Mesh\n", "write `kind`"),
        ("kind: Mesh\nmetadata: {name: a}\n", "`apiVersion` is missing"),
        (
            "apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\nmetadata: {name: a, namespace: shop}\n",
            "whole mesh",
        ),
        ("just text", "no resource"),
    ] {
        let error = read(text, &[]).unwrap_err().to_string();
        assert!(error.contains(wanted), "{text:?}: {error}");
    }
}

#[test]
fn variables_are_substituted_and_go_templates_are_kept() {
    let text = "type: MeshTimeout\nname: {{ name }}\nspec: {path: '/{{ .Zone }}', x: '{{y}}'}\n";
    let all = read(text, &["name=a,y=b"]).unwrap();
    assert_eq!(
        (all[0].name.as_str(), &all[0].value["spec"]),
        ("a", &json!({"path": "/{{ .Zone }}", "x": "b"}))
    );
    let error = read(text, &["name=a"]).unwrap_err().to_string();
    assert!(error.contains("add --var y=VALUE"), "{error}");
    assert!(read(text, &["name"]).is_err());
    // A comma may be part of a value.
    assert_eq!(variables(&["a=1,2".to_owned()]).unwrap()["a"], "1,2");
}

#[test]
fn folders_are_read_in_order_and_recursively_only_on_request() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("in")).unwrap();
    for name in ["b.YAML", "a.json", "c.txt", ".d.yaml", "in/e.yml"] {
        std::fs::write(folder.path().join(name), "type: Mesh\nname: x\n").unwrap();
    }
    let names = |recursive: bool| -> Vec<String> {
        let all = Sources::read(&[folder.path().into()], recursive).unwrap().texts;
        all.iter()
            .map(|(name, _)| name.rsplit('/').next().unwrap_or_default().to_owned())
            .collect()
    };
    assert_eq!(names(false), ["a.json", "b.YAML"]);
    assert_eq!(names(true), ["a.json", "b.YAML", "e.yml"]);
    assert!(Sources::read(&[folder.path().join("none")], false).is_err());
    let url = Sources::read(&["https://example.com/a.yaml".into()], false)
        .unwrap_err()
        .to_string();
    assert!(url.contains("curl"), "{url}");
}

type Change<'a> = &'a dyn Fn(&Path);

/// Reads the folder `mesh` as `--prune` does. It has `a.yaml`, `b.yaml` and `sub/c.yaml`, until `change` has run on it.
fn whole(named: &[&str], recursive: bool, change: impl Fn(&Path)) -> Result<Input> {
    let folder = tempfile::tempdir().unwrap();
    let mesh = folder.path().join("mesh");
    std::fs::create_dir_all(mesh.join("sub")).unwrap();
    for (file, name) in [("a.yaml", "a"), ("b.yaml", "b"), ("sub/c.yaml", "c")] {
        std::fs::write(mesh.join(file), format!("type: MeshTimeout\nname: {name}\n")).unwrap();
    }
    change(&mesh);
    let files = Files {
        files: named.iter().map(|name| mesh.join(name)).collect(),
        recursive,
        ..Files::default()
    };
    files.whole(&kinds(), "here")
}

fn names(documents: &[Document]) -> String {
    documents.iter().map(|document| document.name.as_str()).collect()
}

#[test]
fn pruning_refuses_a_file_without_resources_unless_it_has_only_comments() {
    let texts = [
        "",
        "\n",
        "\r\n",
        " \t\n",
        "---\n",
        "---\n...\n",
        "null",
        "~",
        "# a\nnull\n",
        "items: []",
        "{\"total\":0,\"items\":[]}",
    ];
    let marks: [&[u8]; 4] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff", b"\xff\xfe\r\0\n\0"];
    for bytes in texts.map(str::as_bytes).into_iter().chain(marks) {
        for named in [&[""][..], &["a.yaml", "b.yaml"]] {
            let error = whole(named, true, |mesh| std::fs::write(mesh.join("b.yaml"), bytes).unwrap()).unwrap_err();
            assert!(error.to_string().contains("b.yaml has no resource"), "{bytes:?}: {error}");
        }
    }
    for text in ["# type: MeshTimeout", "\u{feff}---\r\n  # gone\r\n\r\n", "--- # gone\n"] {
        let input = whole(&[""], true, |mesh| std::fs::write(mesh.join("b.yaml"), text).unwrap());
        assert_eq!(names(&input.unwrap().documents), "ac", "{text:?}");
    }
}

#[test]
fn pruning_refuses_subfolders_and_links_that_were_not_read() {
    let refusal = |recursive: bool, change: Change<'_>| whole(&[""], recursive, change).unwrap_err().to_string();
    let empty = |mesh: &Path| std::fs::remove_file(mesh.join("sub/c.yaml")).unwrap();
    let holding = |name: &'static str| {
        move |mesh: &Path| {
            empty(mesh);
            std::fs::write(mesh.join("sub").join(name), "text").unwrap();
        }
    };
    let link = |name: &'static str, to: &'static str| move |mesh: &Path| symlink(to, mesh.join(name)).unwrap();
    assert!(refusal(false, &|_| {}).contains("c.yaml is in a subfolder, and was not read: add -R"));
    for recursive in [true, false] {
        let cases: [(Change<'_>, &str); 6] = [
            (&empty, "sub is empty"),
            (&holding(".git"), "sub is empty"),
            (&link("more", "absent"), "repair the link"),
            (&link("sub/more", "absent"), "repair the link"),
            (&link("d.yaml", "absent"), "cannot read"),
            (&link("sub/up", ".."), "folders deep"),
        ];
        for (change, wanted) in cases {
            let error = refusal(recursive, change);
            assert!(error.contains(wanted), "{wanted}: {error}");
        }
        for other in [".gitkeep", "README"] {
            assert_eq!(names(&whole(&[""], recursive, holding(other)).unwrap().documents), "ab");
        }
    }
    assert_eq!(names(&whole(&["", "sub/../sub"], false, |_| {}).unwrap().documents), "abc");
}

#[test]
fn pruning_accounts_for_resources_in_skipped_files() {
    for name in ["b.yaml.txt", "b.yam", "b", "b.yaml ", ".b.yaml"] {
        let input = whole(&[""], true, |mesh| std::fs::rename(mesh.join("b.yaml"), mesh.join(name)).unwrap()).unwrap();
        assert_eq!([names(&input.documents), names(&input.skipped)], ["ac", "b"], "{name}");
    }
}

/// Builds a Kubernetes object. `more` follows its name in `metadata`.
fn object(more: &str) -> String {
    format!("apiVersion: kuma.io/v1alpha1\nkind: MeshTimeout\nmetadata:\n  name: b\n{more}\n")
}

#[test]
fn mistake_in_metadata_moves_no_resource_to_another_mesh() {
    for (more, wanted) in [
        (
            "  lables: {kuma.io/mesh: shop}",
            "`metadata.lables`: unknown field, did you mean \"labels\"?",
        ),
        ("  Labels: {kuma.io/mesh: shop}", "did you mean \"labels\"?"),
        ("  mesh: shop", "name the mesh in metadata.labels"),
        ("  labels:\n  kuma.io/mesh: shop", "name the mesh in metadata.labels"),
        ("kuma.io/mesh: shop", "name the mesh in metadata.labels"),
        ("  annotations: {kuma.io/mesh: shop}", "move it to metadata.labels"),
        ("labels: {kuma.io/mesh: shop}", "so that it is in metadata"),
        ("namespace: shop", "so that it is in metadata"),
        ("Metadata: {namespace: shop}", "did you mean \"metadata\"?"),
        ("  namespce: shop", "did you mean \"namespace\"?"),
        ("  Namespace: shop", "did you mean \"namespace\"?"),
        ("  namespace: 2024", "whole mesh"),
        ("  labels: [kuma.io/mesh: shop]", "`metadata.labels` must have lines"),
        ("  labels: {kuma.io/mesh: shop}\nmesh: other", "would be in the mesh \"other\""),
        ("  labels: {kuma.io/mesh: }", "the name of the mesh is empty"),
        ("  labels: {kuma.io/Mesh: shop}", "would be in the mesh \"here\""),
        ("  labels: {kuma.io/msh: shop}", "would be in the mesh \"here\""),
        ("  labels: {ursa.io/mesh: shop}", "would be in the mesh \"here\""),
        ("  annotations: {ursa.io/scope: global}", "would have no effect"),
        ("  annotations: {ursa.io/rollout-baek: 5m}", "use one of ursa.io/rollout,"),
        ("  labels: {ursa.io/rollout: east}", "move it to metadata.annotations"),
    ] {
        let error = read(&object(more), &[]).unwrap_err().to_string();
        assert!(error.contains(wanted), "{more}: {error}");
    }
    for (spec, wanted) in [("{mesh: shop}", "`spec.mesh`"), ("text", "`spec` must have lines")] {
        let text = object(&format!("spec: {spec}")).replace("MeshTimeout", "Dataplane");
        assert!(read(&text, &[]).unwrap_err().to_string().contains(wanted), "{spec}");
    }
}

#[test]
fn exported_object_is_read_with_its_rollout_annotations() {
    let more = "  uid: u\n  generation: 2\n  labels: {kuma.io/mesh: shop, mesh: blue}\n  annotations:\n    example.com/note: a\n    \
        kuma.io/display-name: b\n    ursa.io/rollout: east; rest\n    ursa.io/rollout-min-calls: 5\nstatus: {}";
    let all = read(&object(more), &[]).unwrap();
    assert_eq!(paths(&all), ["/meshes/shop/meshtimeouts/b"]);
    assert_eq!(
        json!(all[0].rollout),
        json!({"ursa.io/rollout": "east; rest", "ursa.io/rollout-min-calls": "5"})
    );
}

#[test]
fn misspelt_top_level_key_is_rejected_with_a_suggestion() {
    for kind in ["MeshTimeout", "Secret"] {
        for (more, wanted) in [
            ("msh: shop", "did you mean \"mesh\"?"),
            ("lables: {kuma.io/mesh: shop}", "did you mean \"labels\"?"),
            ("namespace: shop", "`namespace`: unknown field"),
            ("metadata: {mesh: shop}", "`metadata`: unknown field"),
            ("annotations: {ursa.io/rollout: east}", "`annotations`: unknown field"),
            ("kuma.io/mesh: shop", "`kuma.io/mesh`: unknown field"),
            ("labels: {kuma.io/mesh: shop}", "would be in the mesh \"here\""),
            ("labels:\n  mesh: shop", "would be in the mesh \"here\""),
            ("mesh:", "the name of the mesh is empty"),
            ("mesh: ' '", "the name of the mesh is empty"),
            ("mesh: shop\nMesh: other", "`mesh` is there twice"),
        ] {
            let error = read(&format!("type: {kind}\nname: b\n{more}\n"), &[]).unwrap_err().to_string();
            assert!(error.contains(wanted), "{kind} {more}: {error}");
        }
    }
    let page = "{\"items\": [{\"type\": \"Zone\", \"name\": \"c\"}], \"next\": \"https://a/zones?offset=1\"}";
    assert!(read(page, &[]).unwrap_err().to_string().contains("only one page"));
}

#[test]
fn spec_fields_are_not_mistaken_for_misplaced_keys() {
    for model in ursa_model::kind::ALL
        .iter()
        .filter(|kind| kind.descriptor().encoding != SpecEncoding::Json && !kind.descriptor().read_only)
    {
        let kind = Kind {
            name: model.name().to_owned(),
            ..Kind::default()
        };
        check_keys(model.schema()["properties"].as_object().unwrap(), &kind).unwrap();
    }
}

#[test]
fn pruning_skips_a_kustomization_only_if_it_lists_what_was_read() {
    let with = |text: &str| whole(&["."], true, |mesh| std::fs::write(mesh.join("kustomization.yaml"), text).unwrap());
    let plain = "apiVersion: kustomize.config.k8s.io/v1beta1\nkind: Kustomization\nresources: [a.yaml, ./b.yaml, sub]\n";
    assert_eq!(names(&with(plain).unwrap().documents), "abc");
    for (text, wanted) in [
        ("resources: [a.yaml, ../base]\n", "lists \"../base\""),
        ("resources: [a.yaml, sub]\n", "b.yaml, and"),
        ("resources: [a.yaml, b.yaml]\n", "c.yaml, and"),
        ("resources:\n# - a.yaml\n", "leaves out"),
        ("kind: Kustomization\n", "leaves out"),
        ("namePrefix: x\n", "has `namePrefix`"),
        ("resources: [\n", "cannot be read"),
    ] {
        let error = with(text).unwrap_err().to_string();
        assert!(error.contains(wanted) && error.contains("kubectl kustomize"), "{error}");
    }
}
