//! Collects the doc comments of the types in `src/kind`, which `src/schema.rs` uses as descriptions.
//!
//! Each line of the output has a type's path, the name of a field or variant (empty for the type itself), and the first paragraph of the
//! comment, separated by tabs. The script relies on rustfmt's layout, so it needs no parser, and adds no code to compile for each type.
//! A test in `src/schema.rs` fails if it misses a field.
use std::{env, fs, io, path::Path};

fn main() -> io::Result<()> {
    let mut table = String::new();
    collect("kind", &mut table)?;
    let folder = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&folder).join("comments.tsv"), table)
}

/// Appends the comments of a module and its submodules to `table`.
fn collect(module: &str, table: &mut String) -> io::Result<()> {
    let file = format!("src/{}.rs", module.replace("::", "/"));
    println!("cargo:rerun-if-changed={file}");
    let source = fs::read_to_string(file)?;
    let (mut comment, mut renamed, mut current_type) = (Vec::new(), None, None);
    for line in source.lines() {
        let code = line.trim_start().trim_start_matches("pub ");
        if let Some(text) = code.strip_prefix("///") {
            comment.push(text.trim());
            continue;
        }
        if code.starts_with("#[") {
            renamed = code
                .split_once("rename = \"")
                .and_then(|(_, rest)| rest.split('"').next())
                .or(renamed);
            continue;
        }
        let member = match code.split_once(' ') {
            Some(("mod", name)) if name.ends_with(';') && name != "tests;" => {
                collect(&format!("{module}::{}", identifier(name)), table)?;
                ""
            }
            Some(("struct" | "enum", name)) => {
                current_type = Some(identifier(name));
                ""
            }
            _ => renamed.unwrap_or(identifier(code)),
        };
        if let Some(name) = current_type.filter(|_| !comment.is_empty()) {
            let paragraph = comment.split(|line| line.is_empty()).next().unwrap_or_default().join(" ");
            *table += &format!("ursa_model::{module}::{name}\t{member}\t{paragraph}\n");
        }
        if line.ends_with(['}', ';']) {
            current_type = None;
        }
        (comment, renamed) = (Vec::new(), None);
    }
    Ok(())
}

/// Returns the identifier with which `code` begins.
fn identifier(code: &str) -> &str {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}
