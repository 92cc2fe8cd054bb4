//! Lists the resource files of `deploy/demo`, which the demo carries in itself.
use std::path::{Path, PathBuf};

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=../../deploy/demo");
    let (top, mut folders, mut entries) = (Path::new("../../deploy/demo"), vec![PathBuf::new()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in top.join(&folder).read_dir()? {
            let name = folder.join(entry?.file_name());
            let path = top.join(&name);
            if path.is_dir() {
                folders.push(name);
            } else if path.extension().is_some_and(|extension| extension == "yaml") {
                entries.push((name, std::fs::read_to_string(path)?));
            }
        }
    }
    entries.sort();
    let out = PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    std::fs::write(out.join("resources.rs"), format!("&{entries:?}"))
}
