//! Compiles the module that Envoy loads, so that the programs can carry it. `src/envoy/module.rs` includes the result.

use std::{env, io, path::Path};

#[path = "build/module.rs"]
mod module;

fn main() -> io::Result<()> {
    let source = Path::new("../module");
    for folder in ["src", "abi/src"] {
        println!("cargo::rerun-if-changed={}", source.join(folder).display());
    }
    let variable = |name| env::var_os(name).ok_or_else(|| io::Error::other(format!("cargo has not set {name}")));
    let mut flags = vec!["--target".into(), variable("TARGET")?];
    if let Some(linker) = env::var_os("RUSTC_LINKER") {
        flags.extend(["-C".into(), format!("linker={}", linker.display()).into()]);
    }
    // A release maps the paths of this machine away by these flags.
    let given = variable("CARGO_ENCODED_RUSTFLAGS")?;
    flags.extend(given.to_string_lossy().split_terminator('\x1f').map(Into::into));
    // The wrapper links against an old C library.
    let compiler = Vec::from_iter(
        env::var_os("RUSTC_WRAPPER")
            .into_iter()
            .filter(|path| !path.is_empty())
            .chain([variable("RUSTC")?]),
    );
    module::compile(&compiler, &flags, source, Path::new(&variable("OUT_DIR")?))
}
