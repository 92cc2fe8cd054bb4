//! Tests paging: `next` visits the whole list, even while the list changes, and `total` is always correct.

use proptest::{prelude::*, test_runner::TestRunner};

use super::{
    table::{As, Table, gets},
    *,
};

const LIST: &str = "/meshes/default/meshtimeouts";

fn store(server: &Server, name: &str, zone: &str) {
    let labels = [("kuma.io/zone", zone)];
    server.store(Kind::MeshTimeout, "default", name, &labels, json!({"to": []}));
}

fn remove(server: &Server, name: &str) {
    let key = ResourceKey::new(Kind::MeshTimeout, "default", name).unwrap();
    let set = Changeset::atomic(
        RequestId(Uuid::new_v4().as_u128()),
        Timestamp(1_700_000_000_000),
        vec![WriteOp::delete(key)],
    );
    server.memory.apply(&StoreCommand::Change(set));
}

/// Reads all pages, starting at `path`. Returns the names, and the `total` of the last page.
async fn read(server: &Server, path: &str) -> (Vec<String>, u64) {
    let (mut names, mut next) = (Vec::new(), Some(path.to_owned()));
    let mut total = 0;
    while let Some(path) = next {
        let page = server.get(&path).await.is(200).json();
        let items = page["items"].as_array().unwrap();
        names.extend(items.iter().map(|item| item["name"].as_str().unwrap().to_owned()));
        total = page["total"].as_u64().unwrap();
        next = page["next"].as_str().map(str::to_owned);
    }
    (names, total)
}

#[test]
fn pagination_returns_all_resources_and_the_right_total() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let server = runtime.block_on(Server::global());
    // Each random operation has a name, a zone, and a flag that says whether it writes or deletes.
    let writes = prop::collection::vec((0..12_u8, 0..3_u8, any::<bool>()), 0..12);
    let mut runner = TestRunner::new(ProptestConfig::with_cases(64));
    let ran = runner.run(&(writes, 1..5_usize), |(writes, size)| {
        for (name, zone, is_put) in writes {
            match is_put {
                true => store(&server, &format!("t-{name}"), &format!("z-{zone}")),
                false => remove(&server, &format!("t-{name}")),
            }
        }
        runtime.block_on(async {
            for filter in ["", "&zone=z-1", "&name=t-1"] {
                let (wanted, all) = read(&server, &format!("{LIST}?size=1000{filter}")).await;
                prop_assert_eq!(wanted.len() as u64, all);
                let (names, total) = read(&server, &format!("{LIST}?size={size}{filter}")).await;
                prop_assert_eq!((&names, total), (&wanted, all));
                // Page by offset, as Kuma's clients do.
                let mut counted = Vec::new();
                for offset in (0..wanted.len()).step_by(size) {
                    let page = server
                        .get(&format!("{LIST}?size={size}&offset={offset}{filter}"))
                        .await
                        .is(200)
                        .json();
                    let items = page["items"].as_array().unwrap();
                    counted.extend(items.iter().map(|item| item["name"].as_str().unwrap().to_owned()));
                }
                prop_assert_eq!(counted, wanted);
            }
            Ok(())
        })
    });
    ran.unwrap();
}

#[tokio::test]
async fn changes_before_the_cursor_do_not_shift_the_page() {
    let server = Server::global().await;
    for name in ["b", "c", "d", "e"] {
        store(&server, name, "east");
    }
    let path = "/meshtimeouts?size=2&filter[labels.kuma.io/zone]=east";
    let next = server.get(path).await.json()["next"].as_str().unwrap().to_owned();
    store(&server, "a", "east");
    assert_eq!(read(&server, &next).await, (vec!["d".to_owned(), "e".to_owned()], 5));
    remove(&server, "a");
    remove(&server, "c");
    assert_eq!(read(&server, &next).await, (vec!["d".to_owned(), "e".to_owned()], 3));
    let mut table = Table::of(&server);
    let title = "Could not retrieve resources";
    gets! { table;
        "another mesh", &format!("{LIST}?after=other/a") => 400, title, "previous page's";
        "no name", &format!("{LIST}?after=default/%20") => 400, title, "previous page's";
        "no mesh", "/meshtimeouts?after=a" => 400, title, "previous page's";
        "the past", &format!("{LIST}?after=default/a&revision=1") => 400, title, "use offset";
    }
    table.check().await;
}

#[tokio::test]
async fn zone_filter_selects_the_zone_and_its_resources() {
    let server = Server::global().await;
    store(&server, "a", "east");
    store(&server, "b", "west");
    for zone in ["east", "west"] {
        server
            .put(&format!("/zones/{zone}"), json!({"type": "Zone", "name": zone}))
            .await
            .is(201);
    }
    assert_eq!(read(&server, "/meshtimeouts?zone=east").await, (vec!["a".to_owned()], 1));
    assert_eq!(read(&server, "/zones?zone=west").await, (vec!["west".to_owned()], 1));
    assert_eq!(read(&server, "/zones/_overview?zone=none").await, (vec![], 0));
}
