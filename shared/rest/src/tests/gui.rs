//! Serving the files of the GUI. The real pages are tested in a browser by `chaos-tests/tests/it/gui.rs`.

use super::*;

pub(super) const FILES: crate::GuiFiles = &[
    ("index.html", b"a page"),
    ("main.js", b"a script"),
    ("style.css", b"a style"),
    ("icon.svg", b"a picture"),
];

async fn file(server: &Server, name: &str) -> Got {
    let request = Request::get(format!("/gui/{name}")).header(header::AUTHORIZATION, "Bearer ended");
    server.send(request.body(Body::empty()).unwrap()).await
}

#[tokio::test]
async fn files_are_served_with_their_type_and_without_a_valid_token() {
    let server = Server::global().await;
    let types = ["text/html", "text/javascript", "text/css", "image/svg+xml"];
    for ((name, content), kind) in FILES.iter().zip(types) {
        let got = file(&server, name).await.is(200);
        assert_eq!(got.bytes, *content);
        assert!(got.header("content-type").starts_with(kind), "{name}");
        assert!(got.header("content-security-policy").starts_with("default-src 'none'"), "{name}");
    }
    assert_eq!(file(&server, "").await.is(200).text(), "a page");
    file(&server, "Cargo.toml").await.is(404);
}

#[tokio::test]
async fn browser_at_the_root_gets_the_gui_and_programs_get_json() {
    let server = Server::global().await;
    let request = Request::get("/").header(header::ACCEPT, "text/html,application/xhtml+xml");
    let got = server.send(request.body(Body::empty()).unwrap()).await.is(303);
    assert_eq!(got.header("location"), "gui/");
    let index = server.get("/").await.is(200).json();
    assert_eq!((&index["gui"], &index["mode"]), (&json!("/gui"), &json!("global")));
}
