//! Lists the files of the Helm charts, which `ursactl install` has built in.
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn files(folder: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        match entry?.path() {
            path if path.is_dir() => files(&path, found)?,
            path => found.push(path),
        }
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let charts = "../deploy/charts";
    println!("cargo::rerun-if-changed={charts}");
    let mut found = Vec::new();
    files(Path::new(charts), &mut found)?;
    found.sort();
    let mut list = String::new();
    for path in &found {
        let name = path.strip_prefix(charts).map_err(io::Error::other)?;
        list += &format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?}))),\n");
    }
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("cargo has not set OUT_DIR"))?;
    fs::write(Path::new(&out).join("charts.rs"), format!("&[{list}]"))
}
