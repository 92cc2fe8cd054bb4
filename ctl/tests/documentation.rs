//! Checks that `docs/reference/ursactl.md` ends with the program's help. With `UPDATE_DOCS=1`, the test rewrites that part.
use std::path::Path;

const BEGIN: &str = "<!-- From here on written by ctl/tests/documentation.rs -->\n";

#[test]
fn the_page_has_the_help_of_the_program() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join("docs/reference/ursactl.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (before, reference) = page.split_once(BEGIN).unwrap();
    let wanted = ursactl::reference();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, format!("{before}{BEGIN}{wanted}")).unwrap();
        return;
    }
    assert!(
        reference == wanted,
        "docs/reference/ursactl.md is not what the program says: UPDATE_DOCS=1 cargo test -p ursactl --test documentation"
    );
}
