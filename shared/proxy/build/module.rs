//! Compiles `shared/module` with rustc alone. Cargo cannot yet depend on a `cdylib`, and a second cargo would need the whole workspace.

use std::{ffi::OsString, io, path::Path, process::Command};

/// Envoy calls the module for each request, so it is optimised in every profile. A panic must unwind, so that a hook can catch it.
const OPTIONS: &str = "--edition=2024 -Copt-level=3 -Ccodegen-units=1 -Coverflow-checks=on -Cpanic=unwind";

/// Compiles the crates in the folder `source` to `libursa.so` in `out`. `compiler` is the command for rustc.
pub fn compile(compiler: &[OsString], flags: &[OsString], source: &Path, out: &Path) -> io::Result<()> {
    let run = |root: &str, own: &[&str]| {
        let mut command = Command::new(&compiler[0]);
        command.args(&compiler[1..]).args(flags).args(OPTIONS.split(' ')).args(own);
        match command
            .arg("-L")
            .arg(out)
            .arg("--out-dir")
            .arg(out)
            .arg(source.join(root))
            .status()?
        {
            status if status.success() => Ok(()),
            status => Err(io::Error::other(format!("rustc cannot compile {root} of the module: {status}"))),
        }
    };
    run("src/lib.rs", &["--crate-name", "ursa_module", "--crate-type", "rlib"])?;
    let library = [
        "--crate-name",
        "ursa",
        "--crate-type",
        "cdylib",
        "--extern",
        "ursa_module",
        "-Clto",
        "-Cstrip=symbols",
    ];
    run("abi/src/lib.rs", &library)
}
